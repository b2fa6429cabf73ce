use super::*;
use crate::base::budget::ByteBudget;
use crate::service::SessionPlace;

#[tokio::test(start_paused = true)]
async fn a_client_that_takes_nothing_does_not_keep_its_memory_while_a_frame_waits() {
    let memory = ByteBudget::new("test", 32 << 20);
    let (output, _frames) = outgoing::outgoing(memory.clone(), SessionPlace::for_test());
    let heartbeat = || Out::Heartbeat(v1::Heartbeat::default());
    let room = output.room().await.expect("open");
    let room = output.fit(room, 1_000).await.expect("open");
    output.send(Ok(response(heartbeat())), Some(room)).await.expect("open");
    while output.has_place() {
        assert!(send(&output, heartbeat()).await.is_ok());
    }
    let _rest = memory.try_acquire(memory.free()).expect("free");
    let mut other = Box::pin(memory.acquire(1_000));
    assert!(futures_util::poll!(&mut other).is_pending());
    let end = tokio::time::timeout(outgoing::STALLED * 2, send(&output, heartbeat())).await;
    assert!(
        matches!(end, Ok(Err(End::Refused(_)))),
        "the send must not block forever"
    );
    assert!(other.await.is_ok());
}

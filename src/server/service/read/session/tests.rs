use super::*;
use crate::SessionPermit;
use crate::base::budget::ByteBudget;

#[tokio::test(start_paused = true)]
async fn stalled_client_releases_memory_while_send_is_blocked() {
    let memory = ByteBudget::new("test", 32 << 20);
    let (output, _frames) = outgoing::outgoing(memory.clone(), SessionPermit::for_test());
    let heartbeat = || Out::Heartbeat(v1::Heartbeat::default());
    let room = output.reserve().await.expect("open");
    let room = output.fit(room, 1_000).await.expect("open");
    output.send(Ok(response(heartbeat())), Some(room)).await.expect("open");
    while output.has_capacity() {
        assert!(send(&output, heartbeat()).await.is_ok());
    }
    let _rest = memory.try_acquire(memory.free()).expect("free");
    let mut other = Box::pin(memory.acquire(1_000));
    assert!(futures_util::poll!(&mut other).is_pending());
    let end = tokio::time::timeout(outgoing::STALL_TIMEOUT * 2, send(&output, heartbeat())).await;
    assert!(
        matches!(end, Ok(Err(End::Rejected(_)))),
        "the send must not block forever"
    );
    assert!(other.await.is_ok());
}

//! A cluster that is created with an admin key.

use mainstem::client::ApiKey;
use tonic::Code;

use crate::harness::{Cluster, Options, cli, until};

#[tokio::test(flavor = "multi_thread")]
async fn one_founder_with_an_admin_key_closes_the_cluster() {
    let mut cluster = Cluster::planned(3, &[0, 1, 2], Options::plain());
    let keys = [ApiKey::generate(), ApiKey::generate()];
    let files = ["admin.key", "recovered.key"].map(|name| cluster[2].place().join(name));
    for (key, file) in keys.iter().zip(&files) {
        std::fs::write(file, key.expose()).unwrap();
    }
    let [admin_file, recovered_file] = files.each_ref().map(|file| file.to_str().unwrap());
    cluster[2].options = cluster[2].options.clone().flag("--admin-key-file", admin_file);
    cluster.start_all().await;
    assert!(cluster[2].has_logged(&["bootstrapping a new cluster"]));
    for node in &cluster.nodes {
        let denied = node.api().await.info().await.unwrap_err();
        assert_eq!(denied.code, Code::Unauthenticated, "{denied:?}");
    }
    cluster.voters_are(3).await;

    // The recovery waits for a quorum, and then applies to every node.
    for i in 0..3 {
        cluster.kill(i).await;
    }
    cluster[0].options = cluster[0].options.clone().flag("--recover-admin", recovered_file);
    cluster[0].restart().await;
    assert!(cluster[0].has_logged(&["cannot recover the admin key yet"]));
    cluster[1].restart().await;
    for key in &keys {
        until("the key is accepted", async || {
            let mut command = cli(&cluster[1].client_addr(), cluster[1].place(), "user ls");
            command
                .env("MAINSTEM_KEY", key.expose())
                .output()
                .unwrap()
                .status
                .success()
        })
        .await;
    }
}

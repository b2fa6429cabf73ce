//! Propagation of changes, listing, and the access report.

use mainstem::wire::v1;

use super::{Caller, reason, two_nodes};
use crate::harness::{Cluster, Options, until};

async fn create_user(caller: &Caller, name: &str) -> Result<v1::CreateUserResponse, tonic::Status> {
    let request = caller.request(v1::CreateUserRequest {
        user: Some(v1::User {
            name: name.into(),
            ..v1::User::default()
        }),
        ..v1::CreateUserRequest::default()
    });
    Ok(caller.access().await.create_user(request).await?.into_inner())
}

#[tokio::test(flavor = "multi_thread")]
async fn change_is_in_force_on_every_node_that_confirmed_it() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let admin = Caller::anonymous(&cluster[0]).create_user("anna --role admin");
    let billing = admin.create_user("billing");
    for node in &cluster.nodes {
        assert_eq!(billing.at(node).who_am_i().await.unwrap(), "billing");
    }
    admin.run(&format!("key revoke {}", billing.key_id()));
    for node in &cluster.nodes {
        assert_eq!(reason(billing.at(node).who_am_i().await), "BAD_CREDENTIAL");
    }
    let created = create_user(&admin, "shop").await.unwrap();
    assert!(!created.existed && created.propagation.unwrap().unconfirmed_nodes.is_empty());
    assert!(create_user(&admin, "shop").await.unwrap().existed);

    let mut access = admin.at(&cluster[1]).access().await;
    let (mut pages, mut page_token) = (Vec::new(), String::new());
    while pages.is_empty() || !page_token.is_empty() {
        let request = admin.request(v1::ListUsersRequest {
            page_size: 2,
            page_token,
            local_grants_only: false,
        });
        let page = access.list_users(request).await.unwrap().into_inner();
        for credential in page.users.iter().flat_map(|user| &user.credentials) {
            assert_eq!(
                credential.kind,
                Some(v1::credential::Kind::KeySha256(Vec::new().into()))
            );
        }
        pages.push(
            page.users
                .into_iter()
                .map(|user| user.name)
                .collect::<Vec<_>>()
                .join(" "),
        );
        page_token = page.next_page_token;
    }
    assert_eq!(pages, ["anna billing", "shop"]);
    let name = admin.key.clone().unwrap();
    let error = access.get_user(v1::GetUserRequest { name }).await.unwrap_err();
    assert!(
        !error.message().contains(admin.key.as_ref().unwrap()),
        "a key is never echoed"
    );
    assert_eq!(
        reason(access.create_user(v1::CreateUserRequest::default()).await),
        "BAD_REQUEST"
    );

    cluster.kill(2).await;
    let mut propagation = None;
    until("the catalog accepts a change", async || {
        propagation = create_user(&admin, "late")
            .await
            .ok()
            .and_then(|created| created.propagation);
        propagation.is_some()
    })
    .await;
    assert_eq!(propagation.unwrap().unconfirmed_nodes, ["node-3"]);
    assert_eq!(admin.report().await.silent_nodes, ["node-3"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_in_the_report_allow_the_denied_requests() {
    let cluster = two_nodes().await;
    let anonymous = Caller::anonymous(&cluster[0]);
    anonymous.run("stream create orders");
    anonymous.run("stream create jobs --namespace shop");
    let admin = anonymous.create_user("anna --role admin");
    // The report lists subjects only for a user that may already publish to part of the stream.
    let billing = admin.create_user("billing --publish orders --subject orders.test");
    admin.run("user create anonymous --publish orders --subject orders.test");
    admin.run("access watch");

    // The second subject needs quoting in a shell, and escaping in `--subject`.
    let subjects = ["orders.eu", "orders.it's,$HOME"];
    for (node, subject) in cluster.nodes.iter().zip(subjects) {
        billing.at(node).publish("orders", [subject]).await.unwrap();
        for batch in 0..3 {
            let distinct = (0..1_000).map(|n| format!("orders.web.{batch}-{n}"));
            anonymous.at(node).publish("orders", distinct).await.unwrap();
        }
    }
    billing.publish("shop/jobs", ["jobs"]).await.unwrap();
    billing.report().await;

    let report = admin.at(&cluster[1]).report().await;
    assert_eq!((report.mode(), report.unlisted), (v1::AccessMode::Watched, 0));
    assert_eq!(report.administrators, ["anna"]);
    let [first, second, ..] = report.denials.as_slice() else {
        panic!("{report:?}")
    };
    assert_eq!(report.denials.len(), 4, "{report:?}");
    assert_eq!(first.user, "anonymous");
    assert_eq!(first.grant.as_ref().unwrap().subjects, ["orders.web.>"]);
    assert!(
        first.command.starts_with("mainstem user create orders-app"),
        "{first:?}"
    );
    assert_eq!((second.user.as_str(), second.count), ("billing", 2));
    assert_eq!(second.grant.as_ref().unwrap().subjects, subjects);

    let printed = admin.paste(&first.command);
    let program = anonymous.with_key(printed.lines().find(|line| line.starts_with("mst_")).unwrap());
    let (grants, roles): (Vec<_>, Vec<_>) = report.denials[1..].iter().partition(|row| row.grant.is_some());
    for row in grants {
        admin.paste(&row.command);
    }
    let remaining = admin.report().await.denials;
    let commands: Vec<&str> = remaining.iter().map(|row| row.command.as_str()).collect();
    let [advice, role] = commands[..] else {
        panic!("{commands:?}")
    };
    assert!(advice.starts_with("# configure the program with the key of user orders-app"));
    assert_eq!(role, roles[0].command);

    admin.run("access close --yes");
    billing.publish("orders", subjects).await.unwrap();
    billing.publish("shop/jobs", ["jobs"]).await.unwrap();
    program
        .publish("orders", ["orders.web.0-1", "orders.web.2-999"])
        .await
        .unwrap();
    assert_eq!(
        reason(billing.publish("orders", ["orders.us"]).await),
        "PERMISSION_DENIED"
    );
    assert_eq!(
        reason(anonymous.publish("orders", ["orders.web.0-1"]).await),
        "AUTHENTICATION_REQUIRED"
    );
    assert_eq!(reason(create_user(&billing, "mallory").await), "PERMISSION_DENIED");
    admin.paste(&roles[0].command);
    create_user(&billing, "shop").await.unwrap();

    // Disabling a user does not bring back the denials that its grants have resolved.
    admin.run("user edit billing --disable");
    let denials = admin.report().await.denials;
    assert!(denials.iter().all(|row| row.user == "anonymous"), "{denials:?}");
}

//! TLS and credentials towards the engine, and between replicas.

use std::path::Path;

use sluice_e2e::pki::Authority;
use sluice_e2e::ports;
use sluice_e2e::postgres::Postgres;
use sluice_e2e::process::eventually;
use sluice_e2e::robust::replicas::{Engine, LIMIT, Replica};

use super::operate::etcdctl;
use super::{get, put};

fn flag(name: &str, path: &Path) -> String {
    format!("--{name}={}", path.display())
}

/// The replica must exit at once with a wrong password, and work with the right one.
async fn needs_the_password(dir: &Path, mut replica: Replica, rejection: &str) {
    let file = dir.join("password");
    replica.flags.push(flag("engine-password-file", &file));
    std::fs::write(&file, "wrong\n").unwrap();
    let output = replica.command().output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains(rejection),
        "{error}"
    );
    std::fs::write(&file, "s3cret\n").unwrap();
    replica.start().await;
    put(&replica.url, "key", "value").await;
    etcdctl(&replica.url, &["defrag"]);
    assert_eq!(get(&replica.url, "key").await, "value");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn postgres_with_tls_and_a_password() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "engine-ca");
    let server = authority.issue("postgres", &[], &[]);
    let mut postgres = Postgres::create();
    postgres.write("server.crt", &std::fs::read(&server.cert).unwrap());
    postgres.write("server.key", &std::fs::read(&server.key).unwrap());
    postgres.write(
        "pg_hba.conf",
        b"local all all trust\nhostssl all all 127.0.0.1/32 scram-sha-256\n",
    );
    postgres.settings.push("ssl=on".to_owned());
    postgres.start().await;
    postgres
        .sql("CREATE ROLE replica LOGIN PASSWORD 's3cret'; CREATE SCHEMA AUTHORIZATION replica");
    let engine = Engine::Postgres(postgres);
    let flags = [
        "--engine-user=replica",
        &flag("engine-ca-file", &authority.ca),
    ];
    let replica = Replica::new(dir.path(), &engine, 0, &flags);
    needs_the_password(dir.path(), replica, "password authentication failed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_with_a_user_who_may_only_use_the_prefix() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::etcd(dir.path(), 1, &["--bcrypt-cost=4"]).await;
    for command in [
        "user add root:root",
        "user grant-role root root",
        "user add replica:s3cret",
        "role add replica",
        "role grant-permission replica --prefix readwrite /sluice/default/",
        "user grant-role replica replica",
        "auth enable",
    ] {
        etcdctl(
            &engine.endpoints(0),
            &command.split(' ').collect::<Vec<_>>(),
        );
    }
    let replica = Replica::new(dir.path(), &engine, 0, &["--engine-user=replica"]);
    needs_the_password(dir.path(), replica, "authentication failed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_use_mutual_tls_to_etcd_and_to_the_leader() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "ca");
    let [own, writer, reader] =
        ["replica", "writer", "reader"].map(|it| authority.issue(it, &[], &[]));
    let serving = [
        flag("cert-file", &own.cert),
        flag("key-file", &own.key),
        flag("trusted-ca-file", &authority.ca),
    ];
    let serving: Vec<&str> = serving.iter().map(String::as_str).collect();
    let secure = format!("https://127.0.0.1:{}", ports::free());
    let listen = format!("--listen-client-urls={{url}},{secure}");
    let engine = Engine::etcd(dir.path(), 1, &[&serving[..], &[&listen]].concat()).await;
    let mut replicas = [0, 1].map(|n| Replica::new(dir.path(), &engine, n, &serving));
    for replica in &mut replicas {
        replica.url = replica.url.replace("http:", "https:");
        replica.flags.extend([
            format!("--listen-client-urls={}", replica.url),
            format!("--engine-endpoints={secure}"),
            flag("engine-ca-file", &authority.ca),
            flag("engine-cert-file", &own.cert),
            flag("engine-key-file", &own.key),
            "--access-writers=writer,replica".to_owned(),
            "--access-readers=reader".to_owned(),
            "--replica-leader-lease=60s".to_owned(),
        ]);
        replica.spawn();
        eventually("a replica to serve", LIMIT, || async {
            let log = replica.process.as_ref().unwrap().log_tail(20);
            log.contains("ready to serve").then_some(()).ok_or(log)
        })
        .await;
    }
    let put_as = |leaf: &sluice_e2e::pki::Leaf| {
        let parts = sluice_e2e::parts::Parts::require(&["etcdctl"]);
        let mut command = std::process::Command::new(parts.path("etcdctl"));
        command.args([
            flag("cacert", &authority.ca),
            flag("cert", &leaf.cert),
            flag("key", &leaf.key),
        ]);
        command.args([
            "--command-timeout=60s",
            "--dial-timeout=60s",
            "--endpoints",
            &replicas[1].url,
            "put",
            "a",
            "b",
        ]);
        command.output().unwrap()
    };
    let written = put_as(&writer);
    assert!(written.status.success(), "{written:?}");
    let denied = String::from_utf8(put_as(&reader).stderr).unwrap();
    assert!(
        denied.contains("permission denied"),
        "a follower lends no rights: {denied}"
    );
}

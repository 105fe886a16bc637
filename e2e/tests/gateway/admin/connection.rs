//! Connection settings from flags, the environment and kubeconfig files.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use sluice_e2e::fake::{self, Fake};
use sluice_e2e::site::Site;

use super::{kubeconfig, run, sluice};

const CLOSED: &str = "all breakers are closed\n";

#[tokio::test(flavor = "multi_thread")]
async fn settings_come_from_flags_the_environment_or_a_kubeconfig() {
    let site = Site::create();
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    let server = format!("https://127.0.0.1:{}", site.ports[1]);
    let list = |more: &str| sluice(site.dir.path(), format!("breaker list {more}").trim());
    let with = |config: &Value, more: &str| {
        site.write("config", &config.to_string());
        run(&mut list(format!("--kubeconfig config {more}").trim()))
    };

    let environment = [
        ("SLUICE_ADMIN", server.as_str()),
        ("SLUICE_CERTIFICATE_AUTHORITY", "own.crt"),
        ("SLUICE_CLIENT_CERTIFICATE", "operator.crt"),
        ("SLUICE_CLIENT_KEY", "operator.key"),
    ];
    assert_eq!(run(list("").envs(environment)).unwrap(), CLOSED);
    let error = run(list("--client-key missing").envs(environment)).unwrap_err();
    assert!(error.contains("--client-key missing: "), "{error}");

    // Paths are relative to the file, not to the working directory.
    let good = kubeconfig(site.ports[1]);
    assert_eq!(with(&good, "").unwrap(), CLOSED);
    let mut elsewhere = sluice(&site.path("rules"), "breaker list --kubeconfig ../config");
    assert_eq!(run(&mut elsewhere).unwrap(), CLOSED);

    let mut inline = good.clone();
    let data = |name: &str| STANDARD.encode(std::fs::read(site.path(name)).unwrap());
    inline["clusters"][0]["cluster"] = json!({
        "server": server, "certificate-authority-data": data("own.crt"), "tls-server-name": "a.test",
    });
    inline["users"][0]["user"] = json!({
        "client-certificate-data": data("operator.crt"), "client-key-data": data("operator.key"),
    });
    assert_eq!(with(&inline, "").unwrap(), CLOSED);
    let error = with(&inline, "--tls-server-name other.test").unwrap_err();
    assert!(error.contains("other.test"), "{error}");

    let error = with(&good, "--context prod").unwrap_err();
    assert!(
        error.contains(r#"no context named "prod"; known: [admin]"#),
        "{error}"
    );
    let mut plugin = good.clone();
    plugin["users"][0]["user"] = json!({"exec": {"command": "login"}});
    assert!(with(&plugin, "").unwrap_err().contains("plugin"));
    let flags = "--client-certificate operator.crt --client-key operator.key";
    assert_eq!(with(&plugin, flags).unwrap(), CLOSED);
    let error = with(&json!({"users": "hunter2"}), "").unwrap_err();
    assert!(
        error.contains("at line 1") && !error.contains("hunter2"),
        "{error}"
    );

    // Of kubectl's own file, only the context with the reserved name is used unasked.
    site.write("config", &good.to_string());
    let implicit = |more: &str| run(list(more).env("KUBECONFIG", "missing:config"));
    assert!(implicit("").unwrap_err().contains(".sluice/pki/ca.crt"));
    assert_eq!(implicit("--context admin").unwrap(), CLOSED);
    // A site comes after every other place.
    std::fs::create_dir(site.path("site")).unwrap();
    site.write("site/admin.kubeconfig", "[");
    assert!(implicit("").unwrap_err().contains("site/admin.kubeconfig"));
    let mut named = good.clone();
    named["contexts"][0]["name"] = json!("sluice-admin");
    site.write("config", &named.to_string());
    assert_eq!(implicit("").unwrap(), CLOSED);
    std::fs::create_dir_all(site.path(".sluice/pki")).unwrap();
    assert!(implicit("").unwrap_err().contains(".sluice/pki/ca.crt"));
    // A development server gives way to a site only once it has stopped.
    let lock = std::fs::File::create(site.path(".sluice/dev.lock")).unwrap();
    assert!(implicit("").unwrap_err().contains("site/admin.kubeconfig"));
    lock.lock().unwrap();
    assert!(implicit("").unwrap_err().contains(".sluice/pki/ca.crt"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_is_sent_as_a_bearer_token() {
    let site = Site::create();
    let serving = site.own.issue("admin-api", &[], &[]);
    let respond = |_| async { fake::answer(200, r#"{"items": []}"#) };
    let server = Fake::start(0, &serving, respond).await;
    let mut config = kubeconfig(server.port);
    config["users"][0]["user"] = json!({"token": "inline"});
    site.write("config", &config.to_string());
    site.write("token", "from-file\n");
    for (more, expected) in [("", "inline"), (" --token-file token", "from-file")] {
        let line = format!("breaker list --kubeconfig config{more}");
        assert_eq!(run(&mut sluice(site.dir.path(), &line)).unwrap(), CLOSED);
        let seen = server.seen().pop().unwrap();
        assert_eq!(seen.headers["authorization"], format!("Bearer {expected}"));
    }
}

#[test]
fn a_password_in_a_misplaced_url_is_not_printed() {
    let home = tempfile::tempdir().unwrap();
    for line in [
        "top postgres://jane:hunter2@db/x",
        "top --interval=postgres://jane:hunter2@db/x",
        "top --server postgres://jane:hunter2@db/x",
        "metastore serve postgres://jane:hunter2@db/x",
        "postgres://jane:hunter2@db/x",
    ] {
        let error = run(&mut sluice(home.path(), line)).unwrap_err();
        assert!(
            error.contains("jane:***@db") && !error.contains("hunter2"),
            "{error}"
        );
    }
}

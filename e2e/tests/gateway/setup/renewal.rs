//! `init --renew` and the options of `init --replica`, which need no cluster.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use sluice_e2e::client::Client;
use sluice_e2e::fake::{self, Fake};
use sluice_e2e::pki::{Authority, Leaf};
use sluice_e2e::sluice::binary;

use super::nodes::contains;

const CONFIG: &str = "\
apiVersion: sluice.io/v1alpha1
kind: GatewayConfig
listen: {address: ':8443', tls: {certFile: tls/server.crt, keyFile: tls/server.key}}
admin:
  address: ':7443'
  tls: {certFile: tls/admin-server.crt, keyFile: tls/admin-server.key, clientCAFile: tls/admin-ca.crt}
rulesDir: rules
";

const KUBECONFIG: &str = "\
contexts: [{name: sluice-admin, context: {cluster: sluice-admin}}]
clusters:
- name: sluice-admin
  cluster: {server: 'https://127.0.0.1:7443', certificate-authority: tls/admin-ca.crt, tls-server-name: edited}
";

const FRONT_PROXY: &str = "\
apiVersion: sluice.io/v1alpha1
kind: UpstreamCluster
metadata: {name: a}
spec:
  default: true
  endpoints: [{url: 'https://127.0.0.1:PORT'}]
  tls: {caFile: ../tls/cluster-ca.crt}
  credentials: {clientCertFile: ../tls/gateway.crt, clientKeyFile: ../tls/gateway.key}
  identity: {mode: frontProxy}
  clients: {tokenReview: {}}
";

/// A directory with as much of a site as a renewal reads.
struct Home(tempfile::TempDir);

impl Home {
    fn new() -> Home {
        let home = Home(tempfile::tempdir().unwrap());
        let tls = home.0.path().join("site/tls");
        fs::create_dir_all(&tls).unwrap();
        fs::create_dir(home.0.path().join("site/rules")).unwrap();
        for (ca, leaf) in [("server-ca", "server"), ("admin-ca", "admin-server")] {
            let authority = Authority::new(&tls, ca);
            home.write(&format!("site/tls/{ca}.key"), &authority.key_pem());
            let _ = authority.issue(leaf, &[], &[]);
        }
        home.write("site/sluice.yaml", CONFIG);
        home.write("site/admin.kubeconfig", KUBECONFIG);
        home
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).unwrap()
    }

    /// Without the empty lines between certificates.
    fn cas(&self, name: &str) -> String {
        self.read(name).replace("\n\n", "\n")
    }

    /// The names and contents of the files in `site/tls`.
    fn snapshot(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let entries = fs::read_dir(self.0.path().join("site/tls")).unwrap();
        let paths = entries.map(|entry| entry.unwrap().path());
        paths
            .map(|path| (path.clone(), fs::read(path).unwrap()))
            .collect()
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).unwrap();
    }

    #[track_caller]
    fn init(&self, options: &str, code: i32) -> String {
        let mut command = Command::new(binary());
        command.arg("init").args(options.split(' '));
        let output = command.current_dir(self.0.path()).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{options}\n{text}");
        text
    }

    /// A handshake with a server that has the site's certificate.
    async fn verify(&self, stem: &str, ca: &str, name: &str) {
        let path = |name: &str| self.0.path().join(name);
        let leaf = Leaf {
            cert: path(&format!("site/tls/{stem}.crt")),
            key: path(&format!("site/tls/{stem}.key")),
            public_key: path("unused"),
        };
        let server = Fake::start(0, &leaf, |_| async { fake::answer(200, "") }).await;
        let client = Client::new(server.port, &path(ca), None).with_server_name(name);
        client.http2().await.unwrap();
    }
}

fn ca(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

#[tokio::test]
async fn a_rotation_adds_the_new_ca_but_not_its_root() {
    let home = Home::new();
    let key = || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let since = |name, year| {
        let mut params = ca(name);
        params.not_before = rcgen::date_time_ymd(year, 1, 1);
        params
    };
    // The site's certificate is from 1975, and it has no record of the CAs that it was given.
    let root = CertifiedIssuer::self_signed(since("root", 2000), key()).unwrap();
    let new = CertifiedIssuer::signed_by(since("new", 2000), key(), &root).unwrap();
    let spare = CertifiedIssuer::self_signed(since("spare", 1971), key()).unwrap();
    let old = home.read("site/tls/server-ca.crt");
    let files = ["site/tls/cluster-ca.crt", "site/tls/client-ca.crt"];
    for file in files {
        home.write(file, &old);
    }
    let both = old + &new.pem();
    home.write("all.crt", &[both.clone(), root.pem(), spare.pem()].concat());
    let renew = "--renew --ca-cert all.crt --ca-key site/tls/server-ca.key";
    let before = home.snapshot();
    contains(&home.init(renew, 1), &["CN=new", "would have no probe"]);
    assert_eq!(home.snapshot(), before);

    home.write("new.key", &new.key().serialize_pem());
    let renew = format!("{renew} --client-ca-key new.key");
    for _ in 0..2 {
        assert_eq!(home.init(&renew, 0).matches("stays out").count(), 4);
        assert_eq!(files.map(|file| home.cas(file)), [both.as_str(); 2]);
    }
    // The new key has signed nothing but its probe.
    home.verify("server", "site/tls/server-ca.crt", "localhost")
        .await;

    let named = format!("{renew} --client-ca-cert all.crt");
    contains(&home.init(&named, 1), &["CN=spare", "would have no probe"]);
    home.write("spare.crt", &spare.pem());
    let printed = home.init(&format!("{named} --gateway-only-ca spare.crt"), 0);
    contains(
        &printed,
        &["CN=root", "above another", "gatewayOnlyCAFile:"],
    );
    let all = [both.clone(), both + &spare.pem()];
    assert_eq!(files.map(|file| home.cas(file)), all);

    // A declared CA is not in the apiservers' file, and outlasts the rotation.
    home.write("new.crt", &new.pem());
    home.init("--renew --client-ca-cert new.crt --prune-cas", 0);
    assert_eq!(home.cas("site/tls/client-ca.crt"), new.pem() + &spare.pem());
}

#[test]
fn a_new_client_ca_signs_the_gateways_certificate_only_from_the_second_renewal_on() {
    let home = Home::new();
    let [old, new] = ["old", "new"].map(|name| Authority::new(home.0.path(), name));
    let _ = old.issue("sluice-gateway", &[], &[]);
    home.write("site/tls/gateway.crt", &home.read("sluice-gateway.crt"));
    home.write("site/tls/gateway.key", &home.read("sluice-gateway.key"));
    home.write("site/tls/client-ca.crt", &home.read("old.crt"));
    home.write("both.crt", &(home.read("old.crt") + &home.read("new.crt")));
    home.write("old.key", &old.key_pem());
    home.write("new.key", &new.key_pem());
    let renew = "--renew --client-ca-cert both.crt --client-ca-key new.key";
    contains(&home.init(renew, 0), &["Issued a probe", "next renewal"]);
    assert_eq!(
        home.read("site/tls/gateway.crt"),
        home.read("sluice-gateway.crt")
    );

    // That certificate is the old CA's only probe.
    contains(&home.init(renew, 1), &["CN=old", "would have no probe"]);
    home.init(&format!("{renew} --client-ca-key old.key"), 0);
    contains(&home.init(renew, 0), &["Renewed site/tls/gateway.crt"]);
}

#[test]
fn without_an_apiserver_a_front_proxy_is_renewed_only_by_its_own_ca() {
    let home = Home::new();
    let new_ca = || {
        let ca = Authority::new(home.0.path(), "front-proxy-ca");
        home.write("front-proxy-ca.key", &ca.key_pem());
        ca
    };
    let _ = new_ca().issue("proxy", &[], &[]);
    for (from, to) in [
        ("proxy.crt", "site/tls/gateway.crt"),
        ("proxy.key", "site/tls/gateway.key"),
        ("site/tls/server-ca.crt", "site/tls/cluster-ca.crt"),
        ("site/tls/server-ca.crt", "ca.crt"),
    ] {
        home.write(to, &home.read(from));
    }
    let rules = FRONT_PROXY.replace("PORT", &sluice_e2e::ports::free().to_string());
    home.write("site/rules/cluster.yaml", &rules);
    let renew = "--renew --ca-cert ca.crt --ca-key site/tls/server-ca.key";
    let expected = ["Renewed site/tls/gateway.crt", "cannot try"];
    contains(&home.init(renew, 0), &expected);

    let renewed = home.read("site/tls/gateway.crt");
    new_ca();
    let expected = ["have not confirmed", "Renewed site/tls/server.crt"];
    contains(&home.init(renew, 1), &expected);
    home.write("site/rules/broken.yaml", "kind: [");
    contains(&home.init(renew, 1), &["the rules are invalid"]);
    assert_eq!(home.read("site/tls/gateway.crt"), renewed);
}

#[test]
fn a_renewal_writes_a_missing_gitignore_and_keeps_the_operators() {
    let home = Home::new();
    home.init("--renew", 0);
    contains(&home.read("site/.gitignore"), &["\n/tls/*\n"]);
    home.write("site/.gitignore", "/tls\n");
    assert!(!home.init("--renew", 0).contains("Git"));
    assert_eq!(home.read("site/.gitignore"), "/tls\n");
}

#[test]
fn a_ca_that_was_left_out_is_added_when_it_begins_to_sign() {
    let home = Home::new();
    let [old, new] = ["old", "new"].map(|name| Authority::new(home.0.path(), name));
    let _ = old.issue("sluice", &[], &[]);
    home.write("site/tls/server.crt", &home.read("sluice.crt"));
    home.write("site/tls/server.key", &home.read("sluice.key"));
    home.write("site/tls/cluster-ca.crt", &home.read("old.crt"));
    home.write("both.crt", &(home.read("old.crt") + &home.read("new.crt")));
    for (signer, trusted) in [(old, "old.crt"), (new, "both.crt")] {
        home.write("signer.key", &signer.key_pem());
        home.init("--renew --ca-cert both.crt --ca-key signer.key", 0);
        assert_eq!(home.cas("site/tls/cluster-ca.crt"), home.read(trusted));
    }
}

#[tokio::test]
async fn clients_of_the_old_root_trust_a_certificate_from_a_cross_signed_ca() {
    let home = Home::new();
    let key = || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let old = CertifiedIssuer::self_signed(ca("old"), key()).unwrap();
    let root = CertifiedIssuer::self_signed(ca("root"), key()).unwrap();
    let crossed = ca("root").signed_by(root.key(), &old).unwrap();
    let issuing = CertifiedIssuer::signed_by(ca("issuing"), key(), &root).unwrap();
    let unrelated = CertifiedIssuer::signed_by(ca("unrelated"), key(), &root).unwrap();
    let mut leaf = CertificateParams::new(["localhost".to_owned()]).unwrap();
    leaf.distinguished_name.push(DnType::CommonName, "sluice");
    let leaf = CertifiedIssuer::signed_by(leaf, key(), &old).unwrap();
    home.write("site/tls/server.crt", &leaf.pem());
    home.write("site/tls/server.key", &leaf.key().serialize_pem());
    home.write("old.crt", &old.pem());
    home.write("issuing.crt", &issuing.pem());
    home.write("issuing.key", &issuing.key().serialize_pem());
    let all = [
        old.pem(),
        crossed.pem(),
        unrelated.pem(),
        root.pem(),
        issuing.pem(),
    ];
    home.write("all.crt", &all.concat());

    // The second renewal has only the site's own chain to go by.
    for file in ["all.crt", "issuing.crt"] {
        home.init(&format!("--renew --ca-cert {file} --ca-key issuing.key"), 0);
        home.verify("server", "old.crt", "localhost").await;
        let chain = home.read("site/tls/server.crt");
        contains(&chain, &[&issuing.pem(), &crossed.pem()]);
        assert_eq!(chain.matches("BEGIN").count(), 3);
    }
    home.init(
        "--renew --ca-cert issuing.crt --ca-key issuing.key --prune-cas",
        0,
    );
    assert!(home.read("site/tls/server.crt").ends_with(&issuing.pem()));
}

#[tokio::test]
async fn added_replicas_keep_the_operators_edits() {
    let home = Home::new();
    home.init("--renew --replica 10.0.0.1,[FD00:0::2]", 0);
    let edited = home.read("site/haproxy.cfg").replace("leastconn", "source")
        + "\n# Added by hand.\nlisten stats\n    bind :1936\n";
    contains(&edited, &["bind :::7444 v4v6", "default-server port 7443"]);
    contains(&edited, &["(complete) ge 1 }", "?strict&allClusters"]);
    home.write("site/haproxy.cfg", &edited);

    home.init("--renew --replica Gateway-3.example. --replica 10.0.0.1", 0);
    let second = "    server fd00::2 [fd00::2]:8443\n";
    let third = format!("{second}    server gateway-3.example gateway-3.example:8443\n");
    assert_eq!(edited.matches(second).count(), 4);
    assert_eq!(
        home.read("site/haproxy.cfg"),
        edited
            .replace(second, &third)
            .replace("(complete) ge 1 }", "(complete) ge 2 }")
    );
    let kubeconfig = home.read("site/admin.kubeconfig");
    contains(
        &kubeconfig,
        &["[fd00::2]:7443", "gateway-3.example:7443", "edited"],
    );
    assert_eq!(kubeconfig.matches("https://").count(), 4, "{kubeconfig}");
    assert!(!kubeconfig.contains("127.0.0.1"), "{kubeconfig}");
    for name in ["10.0.0.1", "fd00::2", "gateway-3.example"] {
        home.verify("server", "site/tls/server-ca.crt", name).await;
        home.verify("admin-server", "site/tls/admin-ca.crt", name)
            .await;
    }
}

#[tokio::test]
async fn the_list_of_replicas_decides_what_the_other_files_name() {
    let home = Home::new();
    home.init("--renew --replica 10.0.0.1,10.0.0.2,10.0.0.3", 0);
    let of_three = home.read("site/haproxy.cfg").replace("leastconn", "source");
    home.write("site/haproxy.cfg", &of_three);
    for (options, code, error) in [
        ("--renew --remove-replica 10.0.0.9", 1, "has: [10.0.0.1, "),
        (
            "--renew --remove-replica 10.0.0.1 --replica 10.0.0.1",
            1,
            "to both",
        ),
        (
            "--renew --remove-replica 10.0.0.1,10.0.0.2,10.0.0.3",
            1,
            "no replica",
        ),
        ("--remove-replica 10.0.0.1", 2, "--renew"),
    ] {
        contains(&home.init(options, code), &[error]);
    }
    let of_two = of_three
        .replace("    server 10.0.0.1 10.0.0.1:8443\n", "")
        .replace("(complete) ge 2 }", "(complete) ge 1 }");
    home.init("--renew --remove-replica 10.0.0.1", 0);
    let kubeconfig = home.read("site/admin.kubeconfig");
    contains(
        &kubeconfig,
        &["\n    server: https://10.0.0.2:7443", "edited"],
    );
    home.init("--renew --remove-replica 10.0.0.1", 0);
    assert_eq!(home.read("site/admin.kubeconfig"), kubeconfig);
    assert_eq!(home.read("site/haproxy.cfg"), of_two);

    let disabled = of_two.replace("server 10.0.0.2", "# server 10.0.0.2");
    home.write("site/haproxy.cfg", &disabled);
    let grown = kubeconfig.replace("servers:\n", "servers:\n        - https://10.0.0.4:7443\n");
    home.write("site/admin.kubeconfig", &grown);
    contains(&home.init("--renew", 0), &["Changed site/haproxy.cfg"]);
    let added = "    server 10.0.0.4 10.0.0.4:8443\n";
    let balancer = home.read("site/haproxy.cfg");
    assert_eq!(balancer.matches(added).count(), 4);
    assert_eq!(balancer.replace(added, ""), disabled);
    home.verify("server", "site/tls/server-ca.crt", "10.0.0.4")
        .await;
}

#[test]
fn added_balancers_keep_both_sides_of_the_proxy_protocol_in_step() {
    let home = Home::new();
    contains(&home.init("--renew --balancer lb.example", 2), &["--san"]);
    contains(
        &home.init("--renew --balancer 10.0.0.8", 1),
        &["add --replica"],
    );
    let first = "--renew --replica 10.0.0.1 --balancer 10.0.0.8";
    // `listen` is on one line, to which no other can be added.
    contains(
        &home.init(first, 1),
        &["each balancer in listen.proxyProtocolFrom"],
    );
    assert_eq!(home.read("site/sluice.yaml"), CONFIG);

    let block = CONFIG
        .replace("{address: ':8443', ", "# mine\n  address: ':8443'\n  ")
        .replace("}}", "}");
    home.write("site/sluice.yaml", &block);
    contains(&home.init(first, 0), &["nothing else on that host"]);
    let edited = home
        .read("site/haproxy.cfg")
        .replace("bind :7444", "bind :443");
    home.write("site/haproxy.cfg", &edited);
    for _ in 0..2 {
        let printed = home.init("--renew --balancer 10.0.0.9", 0);
        assert!(!printed.contains("kubeconfig --replace"), "{printed}");
        contains(
            &home.read("site/sluice.yaml"),
            &["# mine", r#"From: ["10.0.0.8","10.0.0.9"]"#],
        );
        assert_eq!(home.read("site/haproxy.cfg"), edited);
        let kubeconfig = home.read("site/admin.kubeconfig");
        contains(
            &kubeconfig,
            &["10.0.0.8:", "10.0.0.1:7443", "tls/server-ca.crt"],
        );
        assert_eq!(kubeconfig.matches("10.0.0.9:443").count(), 1);
    }

    fs::remove_file(home.0.path().join("site/haproxy.cfg")).unwrap();
    home.init("--renew --replica 10.0.0.1", 0);
    for file in [edited, home.read("site/haproxy.cfg")] {
        contains(
            &file,
            &["\n    default-server send-proxy-v2\n", "clitcpka-idle"],
        );
    }
}

#[test]
fn a_single_gateways_site_grows_and_keeps_its_other_settings() {
    let local = CONFIG.replace(":7443", "127.0.0.1:7443") + "# Mine.\n";
    let kept = local.replace("'127.0.0.1:7443'", "\":7443\"");
    for (settings, delay) in [
        ("singleGateway: true\n", "5s"),
        ("singleGateway: true\r\nshutdownDelay: 1s", "5s"),
        ("singleGateway: false\nshutdownDelay: 20s\n", "20s"),
    ] {
        let home = Home::new();
        home.write("site/sluice.yaml", &format!("{local}{settings}"));
        contains(
            &home.init("--renew --replica a", 0),
            &["and a restart", "--replace-config --allow-stopped"],
        );
        let grown = home.read("site/sluice.yaml");
        assert!(
            grown.starts_with(&format!("{kept}shutdownDelay: {delay}")),
            "{grown}"
        );
        assert!(!grown.contains("singleGateway"), "{grown}");
        let printed = home.init("--renew --replica a", 0);
        assert!(!printed.contains("--replace-config"), "{printed}");
        assert_eq!(home.read("site/sluice.yaml"), grown);
    }
}

#[test]
fn a_replica_is_added_to_the_two_backends_of_an_earlier_release() {
    let home = Home::new();
    home.write("site/haproxy.cfg", "backend ready\nbackend alive\n");
    home.init("--renew --replica a", 0);
    assert_eq!(
        home.read("site/haproxy.cfg")
            .matches("server a a:8443")
            .count(),
        2
    );
}

#[test]
fn a_site_that_cannot_run_on_every_host_is_refused() {
    let home = Home::new();
    let many = Vec::from_iter((0..65).map(|n| format!("10.0.0.{n}"))).join(",");
    let certificate = home.read("site/tls/server.crt");
    for (options, code, error) in [
        (
            "10.0.0.1:8443",
            2,
            "--listen and --admin-listen set the ports",
        ),
        ("a\nbind", 2, "expected the IP address"),
        ("0.0.0.0", 2, "expected the IP address"),
        ("a.example,A.example", 1, "a.example is given twice"),
        (
            "a --listen 10.0.0.1:8443",
            1,
            "--listen 10.0.0.1:8443 does not",
        ),
        ("a --admin-listen 127.0.0.1:9443", 1, "such as :9443"),
        ("fd00::1 --listen 0.0.0.0:8443", 1, "give only a port"),
        (&format!("{many} --renew"), 1, "at most 64"),
    ] {
        contains(&home.init(&format!("--replica {options}"), code), &[error]);
    }
    let single = format!("{CONFIG}'singleGateway': true\n");
    let local = CONFIG.replace(":7443", "10.0.0.1:7443");
    for (file, text, error) in [
        ("site/haproxy.cfg", "backend ready\n", "move it away"),
        ("site/admin.kubeconfig", "clusters: []", "no valid cluster"),
        ("site/sluice.yaml", &local, "admin.address 10.0.0.1:7443"),
        ("site/sluice.yaml", &single, "remove singleGateway"),
        ("site/tls/admin-ca.key", "", "tls/admin-ca.key"),
    ] {
        home.write(file, text);
        contains(&home.init("--renew --replica a", 1), &[error]);
    }
    assert_eq!(home.read("site/tls/server.crt"), certificate);
}

#[test]
fn a_renewal_accepts_repeated_options_and_refuses_changed_ones() {
    let home = Home::new();
    let cluster = "apiVersion: sluice.io/v1alpha1\nkind: UpstreamCluster\nmetadata: {name: a}\n\
        spec: {default: true, endpoints: [{url: 'http://127.0.0.1:1'}], \
        identity: {mode: passThrough}, clients: {anonymous: true}}\n";
    home.write("site/rules/cluster.yaml", cluster);
    let certificate = home.read("site/tls/server.crt");
    for option in [
        "--listen=:1",
        "--listen=127.0.0.1:8443",
        "--admin-listen=127.0.0.1:9443",
        "--apiserver=http://127.0.0.1:2",
        "--name=b",
    ] {
        let error = format!("{} differs", option.split('=').next().unwrap());
        contains(&home.init(&format!("--renew {option}"), 1), &[&error]);
    }
    assert_eq!(home.read("site/tls/server.crt"), certificate);
    home.init(
        "--renew --listen=:8443 --admin-listen=:7443 --apiserver=http://127.0.0.1:1 --name=a",
        0,
    );
    home.init("--renew --listen=0.0.0.0:8443 --admin-listen=[::]:7443", 0);
    assert!(!home.0.path().join("site/.pushed").exists());
}

#[test]
fn a_renewal_names_the_certificates_of_a_further_cluster() {
    let home = Home::new();
    let dir = home.0.path().join("site/tls/staging");
    fs::create_dir(&dir).unwrap();
    let _ = Authority::new(&dir, "cluster-ca").issue("gateway", &[], &[]);
    let printed = home.init("--renew", 0);
    contains(&printed, &["site/tls/staging/gateway.crt was not renewed"]);
    assert_eq!(printed.matches("not renewed").count(), 1, "{printed}");
}

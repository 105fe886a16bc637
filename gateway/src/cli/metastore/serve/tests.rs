//! Command lines as unit files have them, to what is served.

use std::time::Duration;

use clap::Args as _;
use sluice_metastore::compactor::Retention;

use super::*;

fn parse(args: &[&str]) -> ServeArgs {
    parse_with(args, &[]).unwrap_or_else(|e| panic!("{args:?}: {e}"))
}

fn command() -> Command {
    ServeArgs::augment_args(Command::new("serve"))
}

fn parse_with(args: &[&str], env: &[(&str, &str)]) -> Result<ServeArgs, clap::Error> {
    let env = env.iter().map(|(key, value)| (key.into(), value.into()));
    parse_as_etcd(command(), args.iter().map(OsString::from), env)
}

fn lowered(args: &[&str]) -> Result<ServeSpec, FlagError> {
    lower(parse(args))
}

/// What kubeadm 1.33 writes, and 1.34 after it, word for word but for the addresses.
#[test]
fn the_command_of_a_kubeadm_etcd_is_taken_as_it_is() {
    let common = [
        "--advertise-client-urls=https://10.0.0.4:2379",
        "--cert-file=/etc/kubernetes/pki/etcd/server.crt",
        "--client-cert-auth=true",
        "--data-dir=/var/lib/etcd",
        "--initial-advertise-peer-urls=https://10.0.0.4:2380",
        "--initial-cluster=node=https://10.0.0.4:2380",
        "--key-file=/etc/kubernetes/pki/etcd/server.key",
        "--listen-client-urls=https://127.0.0.1:2379,https://10.0.0.4:2379",
        "--listen-metrics-urls=http://127.0.0.1:2381",
        "--listen-peer-urls=https://10.0.0.4:2380",
        "--name=node",
        "--peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt",
        "--peer-client-cert-auth=true",
        "--peer-key-file=/etc/kubernetes/pki/etcd/peer.key",
        "--peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt",
        "--snapshot-count=10000",
        "--trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt",
    ];
    let older = [
        "--experimental-initial-corrupt-check=true",
        "--experimental-watch-progress-notify-interval=5s",
    ];
    let newer = [
        "--feature-gates=InitialCorruptCheck=true",
        "--watch-progress-notify-interval=5s",
    ];
    for version in [older, newer] {
        let args: Vec<&str> = common.into_iter().chain(version).collect();
        let parsed = parse(&args);
        let idle = parsed.foreign.explain().unwrap();
        assert_eq!(idle.len(), 7, "{idle:?}");
        let spec = lower(parsed).unwrap();
        let ports = |only_http| {
            let sockets = spec.etcd.sockets.iter();
            let sockets = sockets.filter(|socket| socket.only_http == only_http);
            sockets
                .map(|socket| (socket.address.to_string(), socket.is_plain))
                .collect::<Vec<_>>()
        };
        let clients = ["127.0.0.1:2379", "10.0.0.4:2379"];
        assert_eq!(
            ports(false),
            clients.map(|address| (address.to_owned(), false))
        );
        assert_eq!(ports(true), [("127.0.0.1:2381".to_owned(), true)]);
        assert_eq!(spec.store.dir, PathBuf::from("/var/lib/etcd"));
        assert_eq!(spec.store.quota_bytes, QUOTA_BYTES);
        assert_eq!(spec.etcd.name, "node");
        assert_eq!(spec.etcd.progress_interval, Duration::from_secs(5));
        assert_eq!(spec.etcd.advertise_urls, ["https://10.0.0.4:2379"]);
        let tls = spec.etcd.tls.unwrap();
        assert!(tls.client_ca_file.is_some() && tls.versions == TlsVersions::Both);
    }
}

#[test]
fn switches_stand_alone_or_with_a_value() {
    let spec = lowered(&[
        "--strict-reconfig-check",
        "--snapshot-count",
        "5000",
        "--quota-backend-bytes=-1",
        "--auto-compaction-retention=1000",
        "--auto-compaction-mode=revision",
        "--max-txn-ops=64",
        "--max-request-bytes=1024",
        "--grpc-keepalive-interval=0",
        "--watch-progress-notify-interval=0s",
    ])
    .unwrap();
    assert_eq!(spec.store.quota_bytes, u64::MAX);
    assert_eq!(spec.store.dir, PathBuf::from("default.etcd"));
    assert_eq!(spec.retention, Some(Retention::Revisions(1000)));
    assert_eq!((spec.etcd.txn_ops_max, spec.store.txn_ops_max), (64, 64));
    assert_eq!(spec.store.request_bytes_max, 1024);
    assert_eq!(spec.etcd.keepalive_interval, None);
    assert_eq!(spec.etcd.progress_interval, Duration::from_mins(10));
    let off = parse(&["--enable-pprof=false", "--auto-tls=false"]);
    assert_eq!(off.foreign.explain(), Ok(vec![]), "off is as if not given");
}

#[test]
fn what_cannot_be_served_is_said_with_what_to_write() {
    let https = "--listen-client-urls=https://127.0.0.1:1";
    for (args, part) in [
        (
            &["--initial-cluster=a=http://x:1,b=http://y:1"][..],
            "names 2 members (a, b)",
        ),
        (&[https], "needs --cert-file"),
        (&["--cert-file=c", "--key-file=k"], "no URL is https://"),
        (&["--client-cert-auth"], "no URL is https://"),
        (
            &[https, "--cert-file=c", "--key-file=k", "--client-cert-auth"],
            "needs --trusted-ca-file",
        ),
        (
            &[
                "--auto-compaction-mode=revision",
                "--auto-compaction-retention=5m",
            ],
            "whole number",
        ),
        (&["--name="], "--name is empty"),
        (&["--break-glass-reason=x"], "may write already"),
        (
            &["--access-writers=a", "--break-glass-reason= "],
            "give a reason",
        ),
    ] {
        let fault = lowered(args)
            .err()
            .unwrap_or_else(|| panic!("{args:?} is taken"))
            .to_string();
        assert!(fault.contains(part), "{args:?}: {fault}");
    }
    for (flag, part) in [
        ("--auto-tls", "give --cert-file"),
        ("--config-file=x", "as a flag"),
        ("--discovery-srv=x", "one member"),
    ] {
        let fault = parse(&[flag]).foreign.explain().unwrap_err().to_string();
        assert!(fault.contains(part), "{fault}");
    }
}

#[test]
fn access_is_by_name_and_glass_has_an_end() {
    let spec = lowered(&[
        "--access-writers=kube-apiserver-etcd-client,root",
        "--access-readers=backup",
        "--break-glass-reason=the CA was lost",
        "--break-glass-until=2026-11-30T12:00:00Z",
    ])
    .unwrap();
    let access = spec.etcd.access.unwrap();
    assert_eq!(access.writers.len(), 2);
    assert!(access.readers.contains("backup"));
    let glass = access.break_glass.unwrap();
    assert_eq!(glass.reason, "the CA was lost");
    let seconds = glass.until.unwrap().duration_since(std::time::UNIX_EPOCH);
    assert_eq!(seconds.unwrap().as_secs(), 1_796_040_000);
    assert!(lowered(&[]).unwrap().etcd.access.is_none());
}

#[test]
fn every_variable_is_refused_or_logged_like_its_flag() {
    for name in foreign::names() {
        let variable = grammar::variable(name);
        let by_flag = parse(&[&format!("--{name}=1")]).foreign.explain();
        let parsed = parse_with(&[], &[(&variable, "1")]).unwrap();
        assert_eq!(parsed.foreign.explain(), by_flag, "{variable}");
        let message = by_flag.map_or_else(|error| error.to_string(), |lines| lines.concat());
        assert!(message.contains(&variable), "{variable}: {message}");
    }
    // "false" turns a switch off, but it is a value of any other flag.
    for host in ["apiserver.example", "false", "0"] {
        let env = [("ETCD_CLIENT_CERT_ALLOWED_HOSTNAME", host)];
        let error = parse_with(&[], &env).unwrap().foreign.explain();
        assert!(
            error.unwrap_err().to_string().contains("--access-writers"),
            "{host}"
        );
    }
    let off = [("ETCD_AUTO_TLS", "False"), ("ETCD_CONFIG_FILE", "")];
    assert_eq!(parse_with(&[], &off).unwrap().foreign.explain(), Ok(vec![]));
}

#[test]
fn the_help_names_the_variables_that_are_read() {
    for arg in command().get_arguments() {
        if let Some(shown) = arg.get_env() {
            assert_eq!(*shown, *grammar::variable(arg.get_long().unwrap()));
        }
    }
}

#[test]
fn a_flag_wins_over_its_variable_and_ignored_variables_are_logged() {
    let env = [
        ("ETCD_NAME", "variable"),
        ("ETCD_ACCESS_WRITERS", "secret"),
        ("ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL", "7s"),
        ("HOME", "/"),
    ];
    let parsed = parse_with(&["--name=flag"], &env).unwrap();
    assert_eq!(parsed.member.name, "flag");
    assert_eq!(parsed.member.watch_progress_notify_interval.as_secs(), 7);
    assert_eq!(
        parsed.warnings,
        [
            "ETCD_NAME is ignored: --name is already set",
            "ETCD_ACCESS_WRITERS is ignored: no etcd flag of this store has that name"
        ]
    );
}

#[test]
fn one_dash_works_like_two() {
    let parsed = parse(&[
        "-name",
        "-node",
        "-pre-vote",
        "-quota-backend-bytes",
        "-1",
        "-client-cert-auth",
        "-data-dir=a=b",
        "-version",
    ]);
    assert_eq!(parsed.member.name, "-node");
    assert_eq!(parsed.member.quota_backend_bytes, -1);
    assert_eq!(parsed.member.data_dir, Some(PathBuf::from("a=b")));
    assert!(parsed.security.client_cert_auth && parsed.member.version);
    for wrong in [
        &["-nmae=a"][..],
        &["--name"],
        &["--name", "--pre-vote"],
        &["stray"],
    ] {
        assert!(parse_with(wrong, &[]).is_err(), "{wrong:?}");
    }
}

#[test]
fn booleans_have_the_spellings_of_go() {
    for (spellings, expected) in [
        ("1 t T true True TRUE", true),
        ("0 f F false False FALSE", false),
    ] {
        for value in spellings.split(' ') {
            let by_env = parse_with(&[], &[("ETCD_CLIENT_CERT_AUTH", value)]).unwrap();
            assert_eq!(by_env.security.client_cert_auth, expected, "{value}");
            let by_flag = parse(&[&format!("--insecure-allow-anonymous={value}")]);
            assert_eq!(
                by_flag.security.insecure_allow_anonymous, expected,
                "{value}"
            );
        }
    }
    assert!(parse_with(&[], &[("ETCD_CLIENT_CERT_AUTH", "yes")]).is_err());
    assert!(parse_with(&["--insecure-allow-anonymous=no"], &[]).is_err());
}

#[test]
fn an_empty_value_is_not_set() {
    let env = [("ETCD_LISTEN_METRICS_URLS", ""), ("ETCD_NAME", "")];
    let args = [
        "--cert-file=",
        "--cipher-suites",
        "",
        "--auto-compaction-mode=",
    ];
    let parsed = parse_with(&args, &env).unwrap();
    assert!(parsed.security.cipher_suites.is_empty());
    let spec = lower(parsed).unwrap();
    assert_eq!(
        (spec.etcd.name.as_str(), spec.etcd.sockets.len()),
        ("default", 1)
    );
    // Dropping this one would let every certificate write.
    assert!(
        lowered(&["--access-writers="])
            .unwrap()
            .etcd
            .access
            .is_some()
    );
}

#[test]
fn the_last_of_a_repeated_flag_wins_and_access_lists_add_up() {
    let parsed = parse(&[
        "--name=a",
        "--name=b",
        "--listen-client-urls=http://127.0.0.1:1",
        "--listen-client-urls=http://127.0.0.1:2",
        "--access-writers=x",
        "--access-writers=y",
    ]);
    assert_eq!(parsed.warnings.len(), 2, "{:?}", parsed.warnings);
    let etcd = lower(parsed).unwrap().etcd;
    let ports: Vec<u16> = etcd.sockets.iter().map(|it| it.address.port()).collect();
    assert_eq!((etcd.name.as_str(), ports), ("b", vec![2]));
    assert_eq!(etcd.access.unwrap().writers.len(), 2);
}

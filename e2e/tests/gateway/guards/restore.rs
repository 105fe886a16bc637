//! The manual's recipe for restoring a deleted CRD from a snapshot.

use sluice_e2e::process::Process;

use super::*;

pub(super) async fn a_deleted_crd_comes_back_alone(rig: &Rig) {
    create_pools(rig, &["east", "west"]);
    let pools = "kubectl get pools -o jsonpath='{.items[*].metadata.uid} {.items[*].spec}'";
    let before = rig.ok(pools);
    let live = rig.address_in_config("etcd:");
    let old = format!("127.0.0.1:{}", ports::free());
    rig.ok(&format!(
        "mkdir pki && cp sluice-ca.crt pki/ca.crt && cp operator.crt operator.key pki
         cp sluice.crt pki/server.crt && cp sluice.key pki/server.key
         sluice metastore snapshot save --endpoint https://{live} \
           --cacert pki/ca.crt --cert pki/operator.crt --key pki/operator.key store.db"
    ));
    rig.deliberately("kubectl delete crd pools.example.com", "default/roots");
    rig.ok("kubectl create configmap later && ! kubectl get pools");

    let local = |text: &str| {
        text.replace("127.0.0.1:3379", &old)
            .replace("127.0.0.1:2379", &live)
    };
    let commands = local(documented("snapshot restore"));
    let (restore, serve) = commands.split_once('\n').unwrap();
    rig.ok(restore);
    let mut command = Command::new(binary());
    command.current_dir(rig.dir.path());
    command.args(serve.split_whitespace().skip(1).filter(|it| *it != "\\"));
    let _store = Process::start("restored", rig.dir.path(), &mut command);
    eventually("the restored store", LIMIT, || async {
        std::net::TcpStream::connect(&old).map_err(|it| it.to_string())
    })
    .await;
    let etcdctl = format!(
        "etcdctl() {{ '{}' \"$@\"; }}",
        rig.parts.path("etcdctl").display()
    );
    rig.ok(&format!(
        "{etcdctl}\n{}",
        local(documented("group=example.com"))
    ));

    rig.until("the pools to be served", "kubectl get pool west")
        .await;
    assert_eq!(rig.ok(pools), before);
    rig.ok("kubectl get configmap later && kubectl label pool east restored=true");
}

//! A real kubectl's exec, attach, port-forward and logs, through the gateway, over a real
//! kube-apiserver, to commands that run: by WebSocket and by SPDY, with a certificate and with a
//! token, through reloads, silence and the gateway's end.
//!
//! In the kubelet's place stands `e2e/nodelet`, which serves Kubernetes' own streaming code.
//! Another kubectl than the apiserver's: `SLUICE_EXEC_KUBECTL=1.35.4`.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

mod commands;
mod ending;
mod forwarded;
mod rules;
mod service;
mod session;
mod silence;
mod stage;
mod streams;
mod terminal;

use stage::Stage;

#[tokio::test(flavor = "multi_thread")]
async fn commands_run_through_the_front() {
    let mut stage = Stage::start().await;
    commands::outputs_and_the_exit_code_come_back(&stage).await;
    commands::megabytes_pass_both_ways_to_the_end_of_the_input(&stage).await;
    commands::whoever_attaches_is_heard(&stage).await;
    terminal::a_terminal_has_its_size_and_its_interrupt(&stage).await;
    forwarded::a_forwarded_port_carries_http(&stage).await;
    forwarded::a_log_is_followed_line_by_line(&stage).await;
    silence::silence_and_reloads_end_nothing(&stage).await;
    commands::the_audit_has_each_tunnel_once(&stage);
    silence::a10_an_idle_session_is_closed_and_told_why(&stage).await;
    service::admin_commands_find_the_pods_of_a_service(&stage);
    streams::a_log_of_100_mb_arrives_whole(&stage).await;
    streams::a_write_and_a_log_survive_a_pause_of_the_apiserver(&mut stage).await;
    ending::an_end_says_why(&mut stage).await;
}

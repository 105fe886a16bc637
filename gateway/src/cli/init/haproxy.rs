//! `haproxy.cfg`, for HAProxy 2.4 and newer.

use std::ops::Range;

use sluice_config::EndpointUrl;

use super::InitArgs;
use super::apiservers::Apiservers;
use super::fallback::Fallback;
use super::replicas::{Host, Ports};

pub(super) const FILE: &str = "haproxy.cfg";

/// Neither an apiserver's nor a replica's, so that all three can share a host.
const FIRST_PORT: u16 = 7443;

/// Followed by half the number of replicas, rounded up.
const USE_COMPLETE: &str = "use_backend complete if { nbsrv(complete) ge ";

/// The first rule of a frontend with a fallback.
const USE_APISERVERS: &str = "\
    # While no replica can serve, new connections go to the apiservers. Open ones stay where they are.
    use_backend apiservers if { nbsrv(serving) eq 0 } { nbsrv(apiservers) gt 0 }
    ";

const USE_SERVING: &str = "use_backend serving if { nbsrv(serving) gt 0 }\n    ";

/// A cluster may reject anonymous checks, so only a 5xx fails them.
const FALLBACK_BACKENDS: &str = "\
# Replicas that pass the check of their client port. No rule, trip or load shedding fails it.
backend serving
    option httpchk GET /readyz
    http-check expect status 200-499
    # A replica that is only busy must not cause a fallback. `inter` also limits the TLS handshake.
    timeout connect 3s
    timeout check 3s
    default-server inter 3s fastinter 1s downinter 1s fall 5

# The fallback, in which nothing of Sluice applies. To do without it, delete these servers.
# Their certificates need the names under which clients know this load balancer.
backend apiservers
    option httpchk GET /readyz
    http-check expect status 200-499
    timeout connect 3s
    timeout check 3s
    # They fail before the replicas and return after them, so that the replicas win after an outage.
    default-server no-send-proxy-v2 inter 3s fastinter 1s downinter 1s fall 2 rise 20
";

pub(super) fn port(ports: Ports) -> u16 {
    let is_free = |port: &u16| ![ports.client, ports.admin].contains(port);
    (FIRST_PORT..u16::MAX).find(is_free).unwrap_or(FIRST_PORT)
}

/// The configuration without its replicas.
pub(super) fn template(args: &InitArgs, ports: Ports, fallback: &Fallback) -> String {
    let port = port(ports);
    // A host without IPv6 could not bind both families.
    let has_ipv6 =
        args.replica.iter().any(Host::is_ipv6) || args.san.iter().any(|name| name.contains(':'));
    let has_ipv6 = has_ipv6 || args.balancer.iter().any(std::net::IpAddr::is_ipv6);
    let bind = if has_ipv6 {
        format!(":::{port} v4v6")
    } else {
        format!(":{port}")
    };
    // A file that replaces a lost one must agree with the running replicas.
    let site = sluice_config::load_process(&args.out.join("sluice.yaml"));
    let is_proxied = site.is_ok_and(|site| !site.listen.proxy_protocol_from.is_empty());
    let off = if args.renew && is_proxied { "" } else { "# " };
    let (use_apiservers, use_serving) = match fallback.backups() {
        [] => ("", ""),
        _ => (USE_APISERVERS, USE_SERVING),
    };
    let backends = backends(ports.admin, fallback.backups());
    format!(
        "\
# Balances TCP connections over Sluice's replicas. It needs no other file.
global
    # systemd starts HAProxy as root.
    .if defined(NOTIFY_SOCKET)
    user haproxy
    group haproxy
    .endif

defaults
    mode tcp
    balance leastconn
    retries 3
    option redispatch 1    # each retry goes to another replica
    timeout connect 2s
    timeout check 2s
    # Watches, logs and exec sessions can be silent for hours. Keepalives find dead peers.
    timeout client 24h
    timeout server 24h
    option tcpka
    clitcpka-idle 1m    # before a firewall or NAT forgets an idle connection
    # shutdownDelay in sluice.yaml must be longer than `inter` times `fall`.
    default-server check check-ssl verify none inter 1s fall 2 rise 2 init-addr libc,none
    # To pass on the clients' addresses, `sluice init --balancer` turns on the next line.
    {off}default-server send-proxy-v2

frontend kubernetes
    bind {bind}
    {use_apiservers}# At least half of the replicas, so that one cluster cannot crowd all clients onto a few.
    {USE_COMPLETE}1 }}
    use_backend preferred if {{ nbsrv(preferred) gt 0 }}
    use_backend ready if {{ nbsrv(ready) gt 0 }}
    {use_serving}default_backend alive

{backends}"
    )
}

fn backends(admin: u16, backups: &[String]) -> String {
    let mut fallback = String::new();
    if !backups.is_empty() {
        fallback += FALLBACK_BACKENDS;
        for (address, number) in backups.iter().zip(1..) {
            fallback += &format!("    server apiserver-{number} {address}\n");
        }
        fallback += "\n";
    }
    format!(
        "\
# Replicas that serve every cluster.
# Checks the admin listener, which also knows whether the cache is warm.
backend complete
    option httpchk GET /readyz?strict&allClusters
    default-server port {admin}

# Replicas that reach a ready apiserver of the default cluster.
backend preferred
    option httpchk GET /readyz?strict
    default-server port {admin}

# While etcd is slow no apiserver is ready, but they still serve.
backend ready
    option httpchk GET /readyz
    default-server port {admin}

{fallback}# In an outage of all apiservers no replica is ready, but their caches may still serve.
# Checks that the client port completes a TLS handshake.
backend alive
    option tcp-check
    tcp-check connect default linger
    # The last resort keeps a replica whose handshakes are only slow, as when all clients reconnect.
    default-server inter 2s fastinter 500ms fall 5
"
    )
}

const BACKENDS: [&str; 5] = ["complete", "preferred", "ready", "serving", "alive"];

/// The lines of a backend, without its header and the comments and empty lines at its end.
fn section(lines: &[String], backend: &str) -> Option<Range<usize>> {
    let is_header = |line: &String| words(line).eq(["backend", backend]);
    let start = lines.iter().position(is_header)? + 1;
    let body = lines.get(start..)?.iter();
    let body = Vec::from_iter(body.take_while(|line| !line.starts_with(char::is_alphabetic)));
    let last = body.iter().rposition(|line| words(line).next().is_some());
    Some(start..start + last.map_or(0, |last| last + 1))
}

/// The address in a `server` line.
fn server_address(line: &str) -> Option<&str> {
    let mut words = words(line);
    words.next().filter(|word| *word == "server")?;
    words.nth(1)
}

fn servers(lines: &[String], backend: &str) -> Vec<String> {
    let body = section(lines, backend).and_then(|range| lines.get(range));
    let addresses = body
        .into_iter()
        .flatten()
        .filter_map(|line| server_address(line));
    addresses.map(str::to_owned).collect()
}

/// Appends the missing servers to all backends, and keeps the operator's edits. `None` if a
/// backend is gone.
pub(super) fn add_servers(config: &str, hosts: &[Host], ports: Ports) -> Option<String> {
    let mut lines: Vec<String> = config.lines().map(str::to_owned).collect();
    for backend in BACKENDS {
        let end = match section(&lines, backend) {
            Some(range) => range.end,
            // The files of earlier releases lack these, and one without a fallback lacks `serving`.
            None if matches!(backend, "complete" | "preferred" | "serving") => continue,
            None => return None,
        };
        let listed = servers(&lines, backend);
        let added = hosts.iter().filter_map(|host| {
            let address = host.with_port(ports.client);
            (!listed.contains(&address)).then(|| format!("    server {host} {address}"))
        });
        let added: Vec<_> = added.collect();
        if backend == "complete" && !added.is_empty() {
            require_half(&mut lines, listed.len() + added.len());
        }
        lines.splice(end..end, added);
    }
    Some(lines.join("\n") + "\n")
}

/// Whether the file has a replica anywhere. The operator may have disabled it, or given it another address.
pub(super) fn mentions(config: &str, host: &Host, ports: Ports) -> bool {
    let spellings = [host.to_string(), host.with_port(ports.client)];
    let mut all = config.split_whitespace();
    all.any(|word| spellings.iter().any(|spelling| spelling == word))
}

/// Deletes the replicas' lines from all backends.
pub(super) fn remove_servers(config: &str, hosts: &[Host], ports: Ports) -> String {
    let mut lines: Vec<String> = config.lines().map(str::to_owned).collect();
    let before = servers(&lines, "complete").len();
    let is_of = |line: &str, host: &Host| {
        server_address(line).is_some_and(|address| address == host.with_port(ports.client))
    };
    lines.retain(|line| !hosts.iter().any(|host| is_of(line, host)));
    let after = servers(&lines, "complete").len();
    if after < before {
        require_half(&mut lines, after);
    }
    lines.join("\n") + "\n"
}

/// Changes the backups. A file from which the operator has deleted all gets none.
pub(super) fn follow_apiservers(config: &str, apiservers: &Apiservers) -> String {
    let mut lines: Vec<String> = config.lines().map(str::to_owned).collect();
    let listed = servers(&lines, "apiservers");
    let host = |url: &EndpointUrl| Some((Host::parse(url.host()).ok()?, url.port()));
    if let Some(range) = section(&lines, "apiservers").filter(|_| !listed.is_empty()) {
        let added = apiservers
            .added
            .iter()
            .filter_map(host)
            .filter_map(|(host, port)| {
                let address = host.with_port(port);
                (!listed.contains(&address))
                    .then(|| format!("    server apiserver-{host} {address}"))
            });
        lines.splice(range.end..range.end, added);
    }
    for (host, port) in apiservers.dropped.iter().filter_map(host) {
        lines.retain(|line| server_address(line) != Some(&host.with_port(port)));
    }
    lines.join("\n") + "\n"
}

fn require_half(lines: &mut [String], replicas: usize) {
    for line in lines {
        if let Some((indent, rest)) = line.split_once(USE_COMPLETE) {
            let rest = rest.trim_start_matches(|c: char| c.is_ascii_digit());
            *line = format!("{indent}{USE_COMPLETE}{}{rest}", replicas.div_ceil(2));
        }
    }
}

/// Turns on the PROXY protocol. `None` if the line for that is gone.
pub(super) fn with_proxy_protocol(config: &str) -> Option<String> {
    let config = config.replace("# default-server send-proxy", "default-server send-proxy");
    let is_on = config
        .lines()
        .flat_map(words)
        .any(|word| word.starts_with("send-proxy"));
    is_on.then_some(config)
}

/// The port for clients, which the operator may have changed.
pub(super) fn bound_port(config: &str) -> Option<u16> {
    let lines = config.lines();
    let mut frontend = lines.skip_while(|line| !words(line).eq(["frontend", "kubernetes"]));
    let bind = frontend.find(|line| words(line).next() == Some("bind"))?;
    words(bind).nth(1)?.rsplit(':').next()?.parse().ok()
}

/// The words of a line before its comment.
fn words(line: &str) -> impl Iterator<Item = &str> {
    let all = line.split_whitespace();
    all.take_while(|word| !word.starts_with('#'))
}

//! `sluice dashboard`: a loopback proxy that lets a browser use the operator's admin credentials.
//!
//! Whoever can call the proxy is that operator. So its address contains a secret, which keeps out
//! other users of the machine; `Host` must be a loopback name, which defeats DNS rebinding; and
//! requests from other sites are rejected. It forwards only the routes that the page uses.

mod browser;
mod replicas;
mod routes;

use std::error::Error;
use std::io::{self, IsTerminal as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::serve::ListenerExt as _;
use axum::{Router, middleware};
use sha2::{Digest as _, Sha256};
use sluice_admin_api::answer::read_bytes;
use sluice_admin_api::{cross_site, dry_run, ui};
use sluice_core::status::{Refusal, Stage};
use uuid::Uuid;

use self::browser::Ticket;
use super::ConnectionArgs;
use super::fleet::Fleet;

/// The arguments of `sluice dashboard`.
#[derive(Clone, Debug, clap::Args)]
pub struct DashboardArgs {
    /// Port on 127.0.0.1. Default: any free port.
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
    /// Print the address without opening a browser.
    #[arg(long)]
    no_open: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Serves the dashboard until the process exits.
///
/// # Errors
/// If the admin API cannot be reached, or the port is taken.
pub async fn run(args: DashboardArgs) -> Result<(), Box<dyn Error>> {
    let client = args.connection.open_all()?;
    // Wrong settings are easier to fix here than from an error page.
    client.get("/admin/v1/config").await?;
    let port = args.port;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|error| {
        format!(
            "cannot serve the dashboard on 127.0.0.1:{port}: {error}; choose another port with --port"
        )
    })?;
    let mut proxy = Proxy::new(client, &listener, Uuid::new_v4())?;
    super::output::print(&format!("Dashboard: {}\n", proxy.url))?;
    super::output::note(
        "Anyone on this machine who has the address can use your credentials. Ctrl-C stops.",
    );
    if !args.no_open && io::stdout().is_terminal() {
        proxy.ticket = browser::open(&proxy.url, listener.local_addr()?);
    }
    Ok(proxy.serve(listener).await?)
}

/// Runs the proxy on a thread of its own until the process exits, and returns its address, which
/// contains `secret`.
///
/// # Errors
/// If the listener cannot be used, or the thread cannot be started.
pub fn spawn(client: Fleet, listener: TcpListener, secret: Uuid) -> io::Result<String> {
    let proxy = Proxy::new(client, &listener, secret)?;
    let url = proxy.url.clone();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let thread = std::thread::Builder::new().name("dashboard".to_owned());
    thread.spawn(move || runtime.block_on(proxy.serve(listener)))?;
    Ok(url)
}

struct Proxy {
    client: Fleet,
    secret: String,
    url: String,
    /// What the browser was opened with.
    ticket: Option<Ticket>,
}

impl Proxy {
    fn new(client: Fleet, listener: &TcpListener, secret: Uuid) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        let secret = secret.simple().to_string();
        let url = format!("http://{}/{secret}/ui/", listener.local_addr()?);
        Ok(Proxy {
            client,
            secret,
            url,
            ticket: None,
        })
    }

    async fn serve(self, listener: TcpListener) -> io::Result<()> {
        let router = Router::new()
            .fallback(handle)
            // A change goes to the replicas without its query, so they would not see `dryRun`.
            .layer(middleware::from_fn(dry_run::reject))
            .layer(middleware::from_fn(cross_site::reject))
            .with_state(Arc::new(self));
        let service = router.into_make_service_with_connect_info::<SocketAddr>();
        let listener = tokio::net::TcpListener::from_std(listener)?.tap_io(|stream| {
            // Without the option, the socket is only slower.
            let _ = stream.set_nodelay(true);
        });
        axum::serve(listener, service).await
    }

    /// The path and query to send to the admin API.
    fn target(&self, request: &Request) -> Result<String, Refusal> {
        let target = request.uri().path_and_query().map_or("", |it| it.as_str());
        let parts = target.strip_prefix('/').and_then(|it| it.split_once('/'));
        let (secret, rest) = parts.unwrap_or_default();
        // Digests, so that the time of the comparison reveals nothing.
        if Sha256::digest(secret) != Sha256::digest(&self.secret) {
            // The page tells this from a route that its role lacks by the reason.
            return Err(Refusal::new(
                Stage::Admin,
                StatusCode::FORBIDDEN,
                "WrongAddress",
                "this address is incomplete or out of date; open the one that sluice printed last",
            ));
        }
        let target = format!("/{rest}");
        let method = request.method();
        let path = target.split('?').next().unwrap_or_default();
        if !routes::is_used_by_page(method, path) {
            let why = format!(
                "the dashboard's proxy forwards only what the page uses, and not {method} {path}; use a sluice command, or the admin API itself"
            );
            return Err(Refusal::forbidden(Stage::Admin, why));
        }
        Ok(target)
    }

    async fn respond(&self, request: Request, peer: SocketAddr) -> Result<Response, Refusal> {
        // Any port, so that an SSH tunnel may use another.
        let host = cross_site::authority(&request).parse::<Authority>();
        if !host.is_ok_and(|it| matches!(it.host(), "127.0.0.1" | "localhost" | "[::1]")) {
            let why = "the dashboard is served only as 127.0.0.1 or localhost";
            return Err(Refusal::forbidden(Stage::Admin, why));
        }
        if let Some(ticket) = &self.ticket
            && ticket.redeem(request.uri().path(), peer)
        {
            return Ok(Redirect::to(&self.url).into_response());
        }
        self.forward(request).await
    }

    async fn forward(&self, request: Request) -> Result<Response, Refusal> {
        let target = self.target(&request)?;
        let (parts, body) = request.into_parts();
        let body = read_bytes(body).await?;
        let response = match self.client.single() {
            _ if target.starts_with("/ui") => Ok(page_file(&target).await),
            // The fleet's tap also names what an older release lacks, and ends a search that hangs.
            Some(client) if !target.starts_with("/admin/v1/tap") => {
                let response = client.forward(parts.method, &target, body).await;
                response.map(|it| it.map(Body::new))
            }
            _ => replicas::respond(&self.client, &parts.method, &target, &body).await,
        };
        let mut response = response.map_err(|error| {
            let code = StatusCode::BAD_GATEWAY;
            Refusal::new(Stage::Admin, code, "ServiceUnavailable", error.to_string())
        })?;
        let headers = response.headers_mut();
        headers.remove(header::CONNECTION);
        headers.remove(header::TRANSFER_ENCODING);
        headers.insert(
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        );
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        Ok(response)
    }
}

/// The page comes from this binary. It then loads during an outage, and matches both the routes
/// that are forwarded and the responses that are merged here.
async fn page_file(target: &str) -> Response {
    let mut request = Request::new(Body::empty());
    *request.uri_mut() = target.parse().unwrap_or_default();
    if request.uri().path() == "/ui" {
        return Redirect::temporary("ui/").into_response();
    }
    ui::file(request).await
}

async fn handle(
    State(proxy): State<Arc<Proxy>>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    request: Request,
) -> Response {
    let accepted = request.headers().get(header::ACCEPT);
    let is_navigation = accepted.is_some_and(|types| types.as_bytes().starts_with(b"text/html"));
    match proxy.respond(request, peer).await {
        Ok(response) => response,
        // A person reads this one, so it is plain text.
        Err(error) if is_navigation => (error.code, error.message).into_response(),
        Err(error) => error.into_response(&Default::default()).map(Body::new),
    }
}

//! The addresses of a process, all taken before anything slow is done, and handed on as they are at
//! an upgrade.
//!
//! A socket comes from the process that is taken over from, else from the supervisor, else from the
//! process file's address. The supervisor's stay what they are over upgrades, wherever they listen:
//! they are known by their listener's name, the others by their address.

use std::net::{Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;

use sluice_config::{GatewayConfig, ListenAddress};
use sluice_core::net::networks::Networks;
use sluice_proxy::listener::{BindError, Listener, ListenerOptions};
use tokio::net::TcpSocket;

use super::handover::Handed;
use super::{BootstrapError, lower_etcd};

/// Connections that wait to be accepted: what comes while nobody accepts, at an upgrade, is a few
/// thousand reconnects. The kernel's own bound (`net.core.somaxconn`, 4096) holds as well.
const BACKLOG: u32 = 4096;

/// What a socket is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The front: Kubernetes' clients.
    Gateway,
    Admin,
    Etcd,
    /// The admission webhook of guards.
    Webhook,
}

impl Role {
    pub(super) fn name(self) -> &'static str {
        match self {
            Role::Gateway => "gateway",
            Role::Admin => "admin",
            Role::Etcd => "etcd",
            Role::Webhook => "webhook",
        }
    }

    pub(super) fn named(name: &str) -> Option<Role> {
        let all = [Role::Gateway, Role::Admin, Role::Etcd, Role::Webhook];
        all.into_iter().find(|role| role.name() == name)
    }

    /// The listeners that a process file has, in their order.
    pub(super) fn of(config: &GatewayConfig) -> Vec<Role> {
        let admin = config.admin.is_some().then_some(Role::Admin);
        let etcd = config.metastore.as_ref().and_then(|it| it.etcd.as_ref());
        let etcd = etcd.map(|_| Role::Etcd);
        let webhook = config.guard_webhook.is_some().then_some(Role::Webhook);
        [Some(Role::Gateway), admin, etcd, webhook]
            .into_iter()
            .flatten()
            .collect()
    }
}

/// A socket, and whether it is the supervisor's.
struct Held {
    socket: TcpListener,
    is_supervisors: bool,
}

impl Held {
    fn try_clone(&self) -> std::io::Result<Self> {
        Ok(Held {
            socket: self.socket.try_clone()?,
            is_supervisors: self.is_supervisors,
        })
    }

    fn hand_on(self, role: Role) -> Handed {
        Handed {
            name: self.is_supervisors.then(|| role.name().to_owned()),
            socket: self.socket,
        }
    }
}

/// Listening, not accepting.
pub(super) struct Sockets {
    front: Held,
    admin: Option<Held>,
    etcd: Option<Held>,
    webhook: Option<Held>,
}

/// Ready to accept.
pub(super) struct Listeners {
    pub(super) front: Listener,
    pub(super) admin: Option<tokio::net::TcpListener>,
    pub(super) etcd: Option<sluice_metastore::etcd::Listener>,
    pub(super) webhook: Option<tokio::net::TcpListener>,
}

impl Sockets {
    /// Takes what the process before has `given` and the supervisor has `offered`, and binds the rest.
    pub(super) fn bind(
        config: &GatewayConfig,
        mut given: Vec<Handed>,
        mut offered: Vec<(Role, TcpListener)>,
    ) -> Result<Self, BootstrapError> {
        let mut take = |role, address| hold(role, resolve(address), &mut given, &mut offered);
        let etcd = config.metastore.as_ref().and_then(|it| it.etcd.as_ref());
        Ok(Sockets {
            front: take(Role::Gateway, config.listen.address)?,
            admin: match &config.admin {
                Some(admin) => Some(take(Role::Admin, admin.address)?),
                None => None,
            },
            etcd: match etcd {
                Some(etcd) => Some(take(Role::Etcd, *etcd.address)?),
                None => None,
            },
            webhook: match &config.guard_webhook {
                Some(webhook) => Some(take(Role::Webhook, webhook.address)?),
                None => None,
            },
        })
    }

    /// The same sockets once more; they listen until the last one is closed.
    pub(super) fn try_clone(&self) -> std::io::Result<Self> {
        let clone = |held: &Option<Held>| held.as_ref().map(Held::try_clone).transpose();
        Ok(Sockets {
            front: self.front.try_clone()?,
            admin: clone(&self.admin)?,
            etcd: clone(&self.etcd)?,
            webhook: clone(&self.webhook)?,
        })
    }

    /// Where the front listens.
    pub(super) fn front_address(&self) -> Option<SocketAddr> {
        self.front.socket.local_addr().ok()
    }

    /// All of them, to be handed on.
    pub(super) fn into_all(self) -> Vec<Handed> {
        let Sockets {
            front,
            admin,
            etcd,
            webhook,
        } = self;
        let front = Some(front.hand_on(Role::Gateway));
        let admin = admin.map(|held| held.hand_on(Role::Admin));
        let etcd = etcd.map(|held| held.hand_on(Role::Etcd));
        let webhook = webhook.map(|held| held.hand_on(Role::Webhook));
        [front, admin, etcd, webhook]
            .into_iter()
            .flatten()
            .collect()
    }

    /// Makes listeners of them.
    pub(super) async fn open(self, config: &GatewayConfig) -> Result<Listeners, BootstrapError> {
        let front = Listener::over(self.front.socket, lower_listen(&config.listen))?;
        tracing::info!(address = %front.address(), "the Kubernetes API is served");
        let admin = match self.admin {
            Some(held) => {
                let socket = tokio::net::TcpListener::from_std(held.socket)?;
                tracing::info!(address = %socket.local_addr()?, "the admin API is served");
                Some(socket)
            }
            None => None,
        };
        let metastore = config.metastore.as_ref();
        let etcd = metastore.and_then(|store| store.value.etcd.as_ref());
        let etcd = match (etcd, self.etcd) {
            (Some(etcd), Some(held)) => {
                let socket = tokio::net::TcpListener::from_std(held.socket)?;
                let options = lower_etcd(&etcd.value);
                Some(sluice_metastore::etcd::Listener::over(options, vec![socket]).await?)
            }
            _ => None,
        };
        let webhook = self
            .webhook
            .map(|held| tokio::net::TcpListener::from_std(held.socket))
            .transpose()?;
        if let Some(socket) = &webhook {
            tracing::info!(address = %socket.local_addr()?, "the guard webhook is served");
        }
        Ok(Listeners {
            front,
            admin,
            etcd,
            webhook,
        })
    }
}

/// The socket of a listener, in the order of those who may have it.
fn hold(
    role: Role,
    address: SocketAddr,
    given: &mut Vec<Handed>,
    offered: &mut Vec<(Role, TcpListener)>,
) -> Result<Held, BindError> {
    let is_it = |handed: &Handed| match &handed.name {
        Some(name) => name == role.name(),
        None => handed.socket.local_addr().is_ok_and(|at| at == address),
    };
    if let Some(place) = given.iter().position(is_it) {
        let Handed { name, socket } = given.swap_remove(place);
        return Ok(Held {
            socket,
            is_supervisors: name.is_some(),
        });
    }
    if let Some(place) = offered.iter().position(|(of, _)| *of == role) {
        let (_, socket) = offered.swap_remove(place);
        let at = socket.local_addr().ok();
        if at != Some(address) {
            let listener = role.name();
            tracing::info!(
                listener,
                ?at,
                "using the supervisor's socket instead of the address in the configuration file"
            );
        }
        return Ok(Held {
            socket,
            is_supervisors: true,
        });
    }
    let socket = listen(address)?;
    Ok(Held {
        socket,
        is_supervisors: false,
    })
}

/// `:6443` includes IPv6 if the host has dual-stack sockets.
fn resolve(address: ListenAddress) -> SocketAddr {
    let is_dual_stack = |socket| rustix::net::sockopt::ipv6_v6only(socket) == Ok(false);
    if address.is_port_only() && TcpSocket::new_v6().is_ok_and(is_dual_stack) {
        return (Ipv6Addr::UNSPECIFIED, address.get().port()).into();
    }
    address.get()
}

fn listen(address: SocketAddr) -> Result<TcpListener, BindError> {
    let bind = || {
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4(),
            SocketAddr::V6(_) => TcpSocket::new_v6(),
        }?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(BACKLOG)?.into_std()
    };
    bind().map_err(|source| BindError { address, source })
}

fn lower_listen(config: &sluice_config::Listen) -> ListenerOptions {
    let sluice_config::Listen {
        address: _,
        tls: _,
        proxy_protocol_from,
        forwarded_for_from,
        max_header_size,
        http2,
    } = config;
    let networks = |list: &[sluice_config::Located<sluice_config::Network>]| {
        Networks::new(list.iter().map(|network| network.get()))
    };
    ListenerOptions {
        proxied_from: networks(proxy_protocol_from),
        forwarded_from: Arc::new(networks(forwarded_for_from)),
        header_bytes_max: u32::try_from(max_header_size.bytes()).unwrap_or(u32::MAX),
        streams_max: http2.max_streams.get().get(),
        ping_interval: http2.ping_interval.get(),
        ping_timeout: http2.ping_timeout.get(),
        ..ListenerOptions::default()
    }
}

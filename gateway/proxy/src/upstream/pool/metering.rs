//! Whether a pool may open another connection.

use sluice_core::runtime::bounds::Bound;

use crate::upstream::endpoint::LoadClass;
use crate::upstream::quota::{CONNECTIONS, Permit, SHORT_RESERVE};

/// For a pool outside the quota. At 100 streams each, that is far more than all feeds need.
const EXEMPT_CONNECTIONS_MAX: usize = 256;

/// How a pool's connections count against the process's quota.
#[derive(Clone, Copy)]
pub(in crate::upstream) enum Metering {
    /// Not at all: they use the descriptors that are reserved for the gateway.
    Exempt,
    /// An empty pool may always open one, so that other pools cannot make its endpoint unreachable.
    AtLeastOne(LoadClass),
    /// Without that exception, for pools that a client can empty while it keeps its streams.
    Strict(LoadClass),
}

/// The right to have one connection open.
pub(super) struct Socket {
    _permit: Option<Permit>,
}

impl Metering {
    /// Admits a connection to a pool that has or is opening `count`.
    pub(super) fn admit(self, count: usize, is_empty: bool) -> Option<Socket> {
        let permit = match self {
            Metering::Exempt if count >= EXEMPT_CONNECTIONS_MAX => return None,
            Metering::Exempt => None,
            Metering::AtLeastOne(_) if is_empty => Some(CONNECTIONS.overdraw()),
            Metering::AtLeastOne(class) | Metering::Strict(class) => Some(match class {
                LoadClass::Long => CONNECTIONS.try_take()?,
                LoadClass::Short => CONNECTIONS
                    .try_take()
                    .or_else(|| SHORT_RESERVE.try_take())?,
            }),
        };
        Some(Socket { _permit: permit })
    }

    /// Tells the status that a request got no stream, because no connection was admitted.
    pub(super) fn report_full(self) {
        match self {
            Metering::Exempt => Bound::OwnRequests.hit(EXEMPT_CONNECTIONS_MAX),
            Metering::AtLeastOne(class) | Metering::Strict(class) => match class {
                LoadClass::Long => Bound::ForwardedWatches.hit(CONNECTIONS.max()),
                LoadClass::Short => {
                    Bound::ForwardedRequests.hit(CONNECTIONS.max() + SHORT_RESERVE.max())
                }
            },
        }
    }
}

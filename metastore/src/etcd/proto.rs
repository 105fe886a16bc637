//! The generated server-side message types and service traits.
//!
//! Key-value pairs are replaced by [`super::wire::KeyValue`].

#![expect(
    unreachable_pub,
    clippy::doc_lazy_continuation,
    clippy::enum_variant_names,
    clippy::too_many_lines,
    reason = "generated from etcd's own definitions, for this crate alone"
)]

pub(crate) mod mvccpb {
    include!(concat!(env!("OUT_DIR"), "/server/mvccpb.rs"));
}
pub(crate) mod authpb {
    include!(concat!(env!("OUT_DIR"), "/server/authpb.rs"));
}
pub(crate) mod etcdserverpb {
    include!(concat!(env!("OUT_DIR"), "/server/etcdserverpb.rs"));
}
pub(crate) mod health {
    include!(concat!(env!("OUT_DIR"), "/server/grpc.health.v1.rs"));
}

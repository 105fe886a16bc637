//! A node's Lease in Kubernetes' protobuf encoding, as a kubelet sends it and the store keeps it.

use bytes::Bytes;
use prost::Message;

const MAGIC: &[u8] = b"k8s\0";

#[derive(Message)]
pub struct Envelope {
    #[prost(bytes = "bytes", tag = 1)]
    types: Bytes,
    #[prost(message, required, tag = 2)]
    pub lease: Lease,
    #[prost(string, required, tag = 3)]
    content_encoding: String,
    #[prost(string, required, tag = 4)]
    content_type: String,
}

#[derive(Message)]
pub struct Lease {
    #[prost(bytes = "bytes", tag = 1)]
    pub metadata: Bytes,
    #[prost(message, required, tag = 2)]
    pub spec: Spec,
}

#[derive(Message)]
pub struct Spec {
    #[prost(string, optional, tag = 1)]
    holder: Option<String>,
    #[prost(int32, optional, tag = 2)]
    pub duration: Option<i32>,
    #[prost(message, required, tag = 4)]
    pub renewed: Time,
}

#[derive(Message)]
pub struct Time {
    #[prost(int64, required, tag = 1)]
    pub seconds: i64,
    #[prost(int32, required, tag = 2)]
    pub nanos: i32,
}

impl Envelope {
    pub fn parse(object: &[u8]) -> Self {
        let message = object.strip_prefix(MAGIC).expect("Kubernetes' protobuf");
        Envelope::decode(message).expect("a Lease")
    }

    pub fn to_bytes(&self) -> Bytes {
        [MAGIC, &self.encode_to_vec()].concat().into()
    }
}

//! A gRPC connection that sends raw bytes, to an in-memory metastore or to a real etcd.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes};
use prost::Message as _;
use sluice_metastore::engine::memory::Memory;
use sluice_metastore::etcd::client::etcdserverpb as pb;
use sluice_metastore::etcd::{EtcdOptions, Listener};
use sluice_metastore::{Store, StoreOptions};
use tokio_util::sync::CancellationToken;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use super::model::Model;

/// A connection, and the metastore behind it if the test started one.
pub(crate) struct Connection {
    pub(crate) channel: Channel,
    member: Option<(Store, CancellationToken)>,
}

impl Connection {
    /// Starts a metastore with a frozen clock, so that no lease expires.
    pub(crate) async fn start() -> Connection {
        let options = EtcdOptions {
            insecure_loopback: true,
            progress_interval: Duration::from_secs(3600),
            ..EtcdOptions::new(SocketAddr::from(([127, 0, 0, 1], 0)))
        };
        let listener = Listener::bind(options).await.unwrap();
        let address = listener.local_addr();
        let now = Instant::now();
        let options = StoreOptions {
            now: Arc::new(move || now),
            ..StoreOptions::default()
        };
        let store = Store::open(Memory::new(), options).unwrap();
        let shutdown = CancellationToken::new();
        tokio::spawn(listener.serve(store.clone(), shutdown.clone()));
        let mut connection = Connection::connect(&format!("http://{address}")).await;
        connection.member = Some((store, shutdown));
        connection
    }

    /// Connects to a running server.
    pub(crate) async fn connect(url: &str) -> Connection {
        let endpoint = Endpoint::from_shared(url.to_owned()).unwrap();
        Connection {
            channel: endpoint.connect().await.unwrap(),
            member: None,
        }
    }

    pub(crate) async fn stop(self) {
        if let Some((store, shutdown)) = self.member {
            shutdown.cancel();
            store.close().await;
        }
    }

    /// Deletes all leases, keys and history of the server, and returns a model of the result.
    pub(crate) async fn clear(&self) -> Result<Model, String> {
        let text = |status: Status| status.message().to_owned();
        let request = pb::LeaseLeasesRequest {}.encode_to_vec();
        let response = self
            .call("/etcdserverpb.Lease/LeaseLeases", request.into())
            .await;
        let leases = pb::LeaseLeasesResponse::decode(response.map_err(text)?).unwrap();
        for lease in leases.leases {
            let request = pb::LeaseRevokeRequest { id: lease.id }.encode_to_vec();
            let revoked = self
                .call("/etcdserverpb.Lease/LeaseRevoke", request.into())
                .await;
            revoked.map_err(text)?;
        }
        // The put makes sure that the delete gets a new revision, which can then be compacted.
        let zero = Bytes::from_static(b"\0");
        let put = pb::PutRequest {
            key: zero.clone(),
            ..Default::default()
        };
        let put = self
            .call("/etcdserverpb.KV/Put", put.encode_to_vec().into())
            .await;
        put.map_err(text)?;
        let delete = pb::DeleteRangeRequest {
            key: zero.clone(),
            range_end: zero,
            prev_kv: false,
        };
        let request = delete.encode_to_vec().into();
        let response = self.call("/etcdserverpb.KV/DeleteRange", request).await;
        let response = pb::DeleteRangeResponse::decode(response.map_err(text)?).unwrap();
        let revision = response.header.unwrap_or_default().revision;
        let compact = pb::CompactionRequest {
            revision,
            physical: true,
        };
        let request = compact.encode_to_vec().into();
        self.call("/etcdserverpb.KV/Compact", request)
            .await
            .map_err(text)?;
        Ok(Model::at_base(revision, revision))
    }

    /// Makes a unary call.
    pub(crate) async fn call(&self, path: &'static str, bytes: Bytes) -> Result<Bytes, Status> {
        let mut grpc = Grpc::new(self.channel.clone());
        grpc.ready()
            .await
            .map_err(|e| Status::unknown(e.to_string()))?;
        let path = PathAndQuery::from_static(path);
        let response = grpc.unary(Request::new(bytes), path, RawCodec).await?;
        Ok(response.into_inner())
    }

    /// Calls `RangeStream`, and merges the parts into one `RangeResponse` as a client does.
    pub(crate) async fn stream(&self, path: &'static str, bytes: Bytes) -> Result<Bytes, Status> {
        let mut grpc = Grpc::new(self.channel.clone());
        grpc.ready()
            .await
            .map_err(|e| Status::unknown(e.to_string()))?;
        let path = PathAndQuery::from_static(path);
        let response = grpc
            .server_streaming(Request::new(bytes), path, RawCodec)
            .await?;
        let mut parts = response.into_inner();
        let mut merged = pb::RangeResponse::default();
        let mut saw_last_part = false;
        while let Some(part) = parts.message().await? {
            let part = pb::RangeStreamResponse::decode(part)
                .map_err(|e| Status::unknown(e.to_string()))?;
            let part = part.range_response.unwrap_or_default();
            if saw_last_part {
                return Err(Status::unknown("a part follows the last one"));
            }
            saw_last_part = part.header.is_some();
            if !saw_last_part && (part.kvs.is_empty() || part.more || part.count != 0) {
                return Err(Status::unknown(
                    "a part before the last is empty, or sets `more` or `count`",
                ));
            }
            merged.kvs.extend(part.kvs);
            merged.header = part.header;
            merged.more = part.more;
            merged.count = part.count;
        }
        Ok(merged.encode_to_vec().into())
    }
}

/// A codec that passes messages through as bytes.
#[derive(Clone, Copy)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let length = from.remaining();
        Ok(Some(from.copy_to_bytes(length)))
    }
}

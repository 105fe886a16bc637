//! A byte stream to an endpoint, with TLS or without, so that the pool is one type.

use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

/// A plain (`Left`) or TLS (`Right`) connection.
pub(crate) type Stream = Either<BufReader<TcpStream>, Box<TlsStream<BufReader<TcpStream>>>>;

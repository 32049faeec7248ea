//! A generic gRPC client that calls methods by path, independent of FirnDB's client.

use bytes::{Buf as _, Bytes};
use http::uri::PathAndQuery;
use prost::Message;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};

use crate::support::Running;

/// A codec that passes encoded bytes through unchanged.
#[derive(Clone, Copy)]
pub(crate) struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;
    fn encoder(&mut self) -> Self {
        Self
    }
    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;
    fn encode(&mut self, item: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        bytes::BufMut::put(to, item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;
    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

/// A gRPC connection.
#[derive(Clone)]
pub(crate) struct Rpc(pub(crate) Channel);

impl Rpc {
    pub(crate) async fn to(server: &Running) -> Self {
        Self::at(&format!("http://{}", server.address)).await
    }

    pub(crate) async fn at(uri: &str) -> Self {
        let endpoint = Endpoint::from_shared(uri.to_owned()).unwrap();
        Self(endpoint.connect().await.unwrap())
    }

    pub(crate) async fn raw(&self, path: &str, request: Request<Bytes>) -> Result<Bytes, Status> {
        let mut grpc = tonic::client::Grpc::new(self.0.clone()).max_decoding_message_size(1 << 30);
        grpc.ready().await.unwrap();
        let path = PathAndQuery::try_from(path).unwrap();
        Ok(grpc.unary(request, path, Raw).await?.into_inner())
    }

    pub(crate) async fn call<R: Message + Default>(
        &self,
        path: &str,
        message: impl Message,
    ) -> Result<R, Status> {
        let request = Request::new(message.encode_to_vec().into());
        let reply = self.raw(path, request).await?;
        Ok(R::decode(reply).unwrap())
    }

    pub(crate) async fn stream(
        &self,
        path: &str,
        request: Request<Bytes>,
    ) -> Result<Streaming<Bytes>, Status> {
        let mut grpc = tonic::client::Grpc::new(self.0.clone()).max_decoding_message_size(1 << 30);
        grpc.ready().await.unwrap();
        let path = PathAndQuery::try_from(path.to_owned()).unwrap();
        Ok(grpc
            .server_streaming(request, path, Raw)
            .await?
            .into_inner())
    }
}

//! Protobuf codec. tonic's codec reports an undecodable message as an internal error. This one reports a client error,
//! with the usual details.

use std::marker::PhantomData;

use bytes::{Buf, BufMut as _, Bytes};
use firn_api::code::Code;
use firn_service::error::Error;
use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::grpc::status;

/// Decoder for messages of type `M`.
#[derive(Debug)]
pub(crate) struct MessageDecoder<M>(PhantomData<fn() -> M>);

impl<M: Message + Default> Decoder for MessageDecoder<M> {
    type Item = M;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<M>, Status> {
        decode(from).map(Some)
    }
}

/// Decodes a message.
pub(crate) fn decode<M: Message + Default>(from: impl Buf) -> Result<M, Status> {
    M::decode(from).map_err(|e| {
        let detail = format!("the message cannot be read: {e}");
        status::from_error(&Error::new(Code::InvalidEncoding, detail))
    })
}

/// Codec that decodes messages of type `M` and writes pre-encoded bytes.
#[derive(Debug)]
pub(crate) struct PreEncodedCodec<M>(PhantomData<fn() -> M>);

impl<M> Default for PreEncodedCodec<M> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<M: Message + Default + Send + 'static> Codec for PreEncodedCodec<M> {
    type Encode = Bytes;
    type Decode = M;
    type Encoder = Self;
    type Decoder = MessageDecoder<M>;

    fn encoder(&mut self) -> Self {
        Self::default()
    }

    fn decoder(&mut self) -> MessageDecoder<M> {
        MessageDecoder(PhantomData)
    }
}

impl<M> Encoder for PreEncodedCodec<M> {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.reserve(item.len());
        to.put(item);
        Ok(())
    }
}

//! The table that finds the component for each kind of call.
//!
//! It holds the components weakly, because they hold the table in order to send calls.

use std::sync::{Arc, OnceLock};

use firn_common::BoxFuture;
use firn_common::wire::{Reader, Wire};
use firn_store::error::{Error, Result};

use crate::rpc::erased::{AnyCall as _, AnyValue, Properties, downcast};
use crate::rpc::message::{Call, Header, Serve, encode_response};

/// The number of values of a call's kind.
const KINDS: usize = 1 << u8::BITS;

type ServeFn = Box<dyn Fn(AnyValue) -> BoxFuture<'static, Result<AnyValue>> + Send + Sync>;

/// Serves one kind of call.
pub(super) struct Handler {
    pub(super) decode_call: fn(&[u8]) -> Option<(Properties, AnyValue)>,
    pub(super) serve: ServeFn,
    pub(super) encode_reply: fn(Header, AnyValue) -> Vec<u8>,
    /// Runs the decoders of the call and of its response, for fuzzing.
    pub(super) check_decoders: fn(&[u8]) -> usize,
}

/// The handlers, by kind.
#[derive(derive_more::Debug)]
#[debug("Handlers")]
pub(super) struct Handlers([OnceLock<Handler>; KINDS]);

impl Default for Handlers {
    fn default() -> Self {
        Self([const { OnceLock::new() }; KINDS])
    }
}

impl Handlers {
    pub(super) fn insert<C: Serve>(&self, server: &Arc<C::Server>) {
        let server = Arc::downgrade(server);
        let serve: ServeFn = Box::new(move |call| {
            let server = server.upgrade();
            Box::pin(async move {
                let server = server.ok_or_else(Error::shutting_down)?;
                let reply = downcast::<C>(call)?.serve(&server).await?;
                Ok(Box::new(reply) as AnyValue)
            })
        });
        let handler = Handler {
            decode_call: decode_call::<C>,
            serve,
            encode_reply: encode_reply::<C::Reply>,
            check_decoders: check_decoders::<C>,
        };
        let is_new = self.0[usize::from(C::KIND)].set(handler).is_ok();
        assert!(is_new, "two calls have the kind {}", C::KIND);
    }

    pub(super) fn get(&self, kind: u8) -> Option<&Handler> {
        self.0[usize::from(kind)].get()
    }
}

fn decode_call<C: Call>(bytes: &[u8]) -> Option<(Properties, AnyValue)> {
    let call = C::from_bytes(bytes)?;
    Some((call.properties(), Box::new(call)))
}

fn encode_reply<R: Wire + 'static>(header: Header, reply: AnyValue) -> Vec<u8> {
    encode_response(header, &downcast::<R>(reply))
}

/// Returns how many of the two decoders accept the start of `bytes`.
fn check_decoders<C: Call>(bytes: &[u8]) -> usize {
    usize::from(round_trip::<C>(bytes)) + usize::from(round_trip::<C::Reply>(bytes))
}

fn round_trip<T: Wire>(bytes: &[u8]) -> bool {
    let Some(value) = T::get(&mut Reader::new(bytes)) else {
        return false;
    };
    let encoded = value.to_bytes();
    let again = T::from_bytes(&encoded).map(|value| value.to_bytes());
    assert_eq!(again, Some(encoded), "{}", std::any::type_name::<T>());
    true
}

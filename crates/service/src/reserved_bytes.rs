//! Output that counts against the memory budget until it is written.

use bytes::Bytes;

/// Bytes that own their memory reservation. hyper drops a body once it has taken the last bytes, but drops the bytes
/// only after writing them to the socket. Subscribers share one message in the same way.
#[derive(Debug)]
pub struct ReservedBytes<R> {
    bytes: Bytes,
    _reservation: R,
}

impl<R: Send + 'static> ReservedBytes<R> {
    /// Returns `bytes`, which drop the reservation with their last clone.
    pub fn wrap(bytes: Bytes, reservation: Option<R>) -> Bytes {
        match reservation {
            Some(_reservation) => Bytes::from_owner(Self {
                bytes,
                _reservation,
            }),
            None => bytes,
        }
    }
}

impl<R> AsRef<[u8]> for ReservedBytes<R> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

//! A service for hyper whose future is built where hyper keeps it.
//!
//! The future of a request has about 11 kB, of which only a few hundred bytes are set at its start. Unless the function
//! that makes it is inlined into hyper's loop, all of it is copied, which costs a get 4 % more instructions. With
//! hyper's own `service_fn`, that depends on how the compiler happens to divide the crate into codegen units.

use hyper::body::Incoming;
use hyper::service::Service;

/// Like hyper's `service_fn`. The closure needs `#[inline(always)]` too.
pub(super) struct InlineService<F>(pub(super) F);

impl<F, Answer, Reply, Error> Service<http::Request<Incoming>> for InlineService<F>
where
    F: Fn(http::Request<Incoming>) -> Answer,
    Answer: Future<Output = Result<Reply, Error>>,
{
    type Response = Reply;
    type Error = Error;
    type Future = Answer;

    #[inline(always)]
    fn call(&self, request: http::Request<Incoming>) -> Answer {
        (self.0)(request)
    }
}

//! Runs the commands by which the [reclaimer](firn_redis::reclaim) deletes expired hash fields.

use firn_common::BoxFuture;
use firn_redis::reclaim::RunCommands;
use firn_store::access::Caller;
use firn_store::error::Result;

use crate::service::Core;

impl RunCommands for Core {
    fn run<'a>(
        &'a self,
        namespace: &'a str,
        commands: &'a [Vec<Vec<u8>>],
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let service = self.serve(Caller::UNRESTRICTED);
            service.command(namespace, commands).await.map(drop)
        })
    }
}

//! Starts the download of a large blob with what similar blobs on this node have in common with it,
//! such as an earlier version of the same file.
//!
//! Invariants:
//! - Only trusted nodes are asked, since a source learns which parts this node already has.
//! - If anything but the local disk fails, the whole blob is downloaded.

use std::sync::Arc;
use std::time::Duration;

use swarm_protocol::{BlobRef, Hash, NodeId};
use swarm_store::{BlobError, PartialBlob};
use swarm_transfer::{BlobOutline, SKETCHED_BYTES_MIN};
use tokio::time::timeout;

use super::fetch::BlobFetchContext;
use super::requesters::BlobRequesters;
use crate::blocking::blocking;

/// How long a download waits for a sketch. The answer may queue behind a full send window.
const SKETCH_WAIT: Duration = Duration::from_secs(2);

/// Copies groups into `arriving`. `source` has the whole blob.
pub(super) async fn copy_from_similar_blobs(
    context: &BlobFetchContext,
    source: NodeId,
    arriving: &PartialBlob,
    requesters: &Arc<BlobRequesters>,
) -> Result<(), BlobError> {
    let blob = BlobRef {
        hash: arriving.hash(),
        len: arriving.len(),
    };
    let Some((bases, outline)) = find_bases(context, source, blob).await else {
        return Ok(());
    };
    let (arriving, requesters) = (arriving.clone(), Arc::clone(requesters));
    let is_abandoned = move || requesters.priority().is_none();
    blocking(move || arriving.copy_groups_from(&bases, outline, is_abandoned)).await
}

async fn find_bases(
    BlobFetchContext { blobs, network, .. }: &BlobFetchContext,
    source: NodeId,
    blob: BlobRef,
) -> Option<(Vec<Hash>, BlobOutline)> {
    if blob.len < SKETCHED_BYTES_MIN || !blobs.has_sketches() || !network.is_trusted(source) {
        return None;
    }
    let sketch = timeout(SKETCH_WAIT, network.fetch_sketch(source, blob.hash));
    let (sketch, blobs) = (sketch.await.ok()??, blobs.clone());
    let bases = blocking(move || blobs.find_similar(sketch)).await;
    if bases.is_empty() {
        return None;
    }
    let outline = network.fetch_outline(source, blob).await;
    let outline = outline.inspect_err(
        |error| tracing::debug!(hash = %blob.hash, %error, "failed to fetch a blob's outline"),
    );
    Some((bases, outline.ok()?))
}

//! Refinement checking: every step of every replica must be an action of the protocol's specification.
//!
//! The [`super::Observer`] rejects bad states; a model rejects bad transitions. It catches a replica that reaches a
//! valid state by a step that the paper does not allow.

use std::fmt;

use triune_storage::StreamBatch;
use triune_transport::NodeId;

use super::Image;
use crate::SnapshotMark;

/// The specification of `S`. An error names the closest action and its failed precondition.
pub trait Model<S>: Clone + fmt::Debug + Default {
    /// `node` took one input, asked for `writes`, and is now `replica`: carries out the actions that explain it.
    ///
    /// # Errors
    /// If no action explains the step.
    fn stepped(&mut self, node: NodeId, replica: &S, writes: &[StreamBatch]) -> Result<(), String>;

    /// The disk of `node` now holds this.
    fn durable(&mut self, node: NodeId, image: &Image);

    /// `node` replaced its state machine's state by a snapshot, durably.
    ///
    /// # Errors
    /// If no peer could have sent that snapshot.
    fn installed(&mut self, node: NodeId, mark: &SnapshotMark) -> Result<(), String>;

    /// `node` started from its disk, which holds `image`, as `replica`.
    ///
    /// # Errors
    /// If the replica does not match its disk.
    fn restarted(&mut self, node: NodeId, replica: &S, image: &Image) -> Result<(), String>;
}

/// The empty specification accepts every step.
impl<S> Model<S> for () {
    fn stepped(&mut self, _: NodeId, _: &S, _: &[StreamBatch]) -> Result<(), String> {
        Ok(())
    }

    fn durable(&mut self, _: NodeId, _: &Image) {}

    fn installed(&mut self, _: NodeId, _: &SnapshotMark) -> Result<(), String> {
        Ok(())
    }

    fn restarted(&mut self, _: NodeId, _: &S, _: &Image) -> Result<(), String> {
        Ok(())
    }
}

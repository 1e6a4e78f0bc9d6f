//! Refinement checking: every step of every replica must be an action of the protocol's specification.
//!
//! The [`super::Observer`] rejects bad states; a model rejects bad transitions. It catches a replica that reaches a
//! valid state by a step that the paper does not allow.

use std::fmt;

use triune_storage::StreamBatch;
use triune_transport::NodeId;

use super::Image;
use crate::SnapshotDescriptor;

/// The specification of `S`. An error names the closest action and its failed precondition.
pub trait Model<S>: Clone + fmt::Debug + Default {
    /// Executes the actions that explain one step of `node`, which requested `writes` and is now `replica`.
    ///
    /// # Errors
    /// If no action explains the step.
    fn stepped(&mut self, node: NodeId, replica: &S, writes: &[StreamBatch]) -> Result<(), String>;

    /// Records the new durable contents of the disk of `node`.
    fn durable(&mut self, node: NodeId, image: &Image);

    /// Checks a snapshot that `node` has durably installed.
    ///
    /// # Errors
    /// If no peer could have sent that snapshot.
    fn installed(&mut self, node: NodeId, descriptor: &SnapshotDescriptor) -> Result<(), String>;

    /// Checks that `replica`, which `node` has just recovered, matches its disk `image`.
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

    fn installed(&mut self, _: NodeId, _: &SnapshotDescriptor) -> Result<(), String> {
        Ok(())
    }

    fn restarted(&mut self, _: NodeId, _: &S, _: &Image) -> Result<(), String> {
        Ok(())
    }
}

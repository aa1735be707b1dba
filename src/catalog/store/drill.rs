//! The mark of a restored copy on which a cluster begins as a drill. Only its presence counts.
//!
//! *Not here:* what a drill is, and when the mark is read (`meta::drill`).

use super::{Bucket, Error, layout};

impl Bucket {
    pub async fn mark_as_drill(&self) -> Result<(), Error> {
        let note = "A cluster on this bucket is silent until `metrolith cluster promote`.\n";
        self.put(&layout::DRILL.into(), note.into()).await
    }

    pub async fn is_drill(&self) -> Result<bool, Error> {
        self.exists(&layout::DRILL.into()).await
    }

    pub async fn unmark_drill(&self) -> Result<(), Error> {
        self.delete(&layout::DRILL.into()).await
    }
}

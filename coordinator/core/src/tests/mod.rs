//! The core as stories, and as what must hold for any sequence of proposals.

mod absurd;
mod agents;
mod artifacts;
mod claims;
mod explain;
mod fleet;
mod fuzz;
mod groups;
mod identities;
mod image;
mod kept;
mod leases;
mod level;
mod placement;
mod pools;
mod projects;
mod properties;
mod reads;
mod refound;
mod replicas;
mod retry;
mod room;
mod runs;
mod shares;
mod stored;
mod usage;

//! Limits the number of objects that `topology` names.

/// How many tables, and how many definitions, are recorded by name for one member. Every client reads `topology`.
pub const MAX_OBJECTS: usize = 20;

/// These stand for the objects beyond [`MAX_OBJECTS`]. Only a comparison of everything clears them.
pub(super) const OTHER_TABLES: &str = "(others)";
pub(super) const OTHER_DEFINITIONS: &str = "(other definitions)";

/// Returns whether `object` is one of the names that stand for all objects beyond [`MAX_OBJECTS`].
pub fn is_overflow(object: &str) -> bool {
    object == OTHER_TABLES || object == OTHER_DEFINITIONS
}

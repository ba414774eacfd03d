//! The wire format: its document, its golden bytes, its properties, and malformed input.

mod collections;
mod document;
mod golden;
mod hostile;
mod peer;
mod properties;
mod vectors;

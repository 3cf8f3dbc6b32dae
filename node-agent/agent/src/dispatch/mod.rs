//! Passes each event and request to the components that it concerns, and the results of one component to the next.

mod balancer;
mod client_requests;
mod peer_requests;

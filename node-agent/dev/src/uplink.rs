//! This machine's own end of the nodes' network.

use std::net::Ipv4Addr;
use std::{fs, process};

use machine::interface::{self, InterfaceAddress, InterfaceError};
use thiserror::Error;

use super::switch::{SwitchError, VirtualSwitch};

/// This machine's connection to the bridge of the dev nodes: a veth interface `hm<N>v1` with the address 10.213.N.1.
///
/// The name is claimed by creating the interface, which only one process can do. The interface is removed on drop.
#[derive(Debug)]
pub struct HostUplink {
    interface: String,
    third_octet: u8,
}

impl HostUplink {
    /// Claims the first free /24 network in 10.213.0.0/16 and connects this namespace to `switch`.
    ///
    /// # Errors
    /// [`UplinkError`] if no network is free or the interface cannot be set up.
    pub fn new(switch: &VirtualSwitch) -> Result<HostUplink, UplinkError> {
        let mut taken = interface::addresses()?;
        // The first agent of a killed `homing dev` outlives its interface, and keeps its address bound.
        taken.extend(bound_udp_addresses());
        let is_free = |number: &u8| {
            let network = [SUBNET_FIRST_OCTET, SUBNET_SECOND_OCTET, *number];
            !taken.iter().any(|ip| ip.octets().starts_with(&network))
        };
        for number in (0..=u8::MAX).filter(is_free) {
            let interface = format!("hm{number}v1");
            match switch.connect_namespace(process::id(), &interface) {
                Ok(()) => {
                    let uplink = HostUplink { interface, third_octet: number };
                    interface::configure(&uplink.interface, Some(uplink.address(1)))?;
                    return Ok(uplink);
                }
                Err(error) if error.is_interface_name_taken() => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(UplinkError::NoFreeNetwork)
    }

    /// Returns the name of the interface.
    #[must_use]
    pub fn interface(&self) -> &str {
        &self.interface
    }

    /// Returns the address in the dev nodes' /24 network whose last octet is `host`. This machine itself is 1.
    #[must_use]
    pub fn address(&self, host: u8) -> InterfaceAddress {
        let ip = Ipv4Addr::new(SUBNET_FIRST_OCTET, SUBNET_SECOND_OCTET, self.third_octet, host);
        InterfaceAddress { ip, prefix: 24 }
    }
}

impl Drop for HostUplink {
    fn drop(&mut self) {
        if let Err(error) = interface::remove(&self.interface) {
            tracing::warn!(%error, "cannot remove the uplink interface; it disappears when this process exits");
        }
    }
}

/// Returns the local addresses of this network namespace's IPv4 UDP sockets.
fn bound_udp_addresses() -> Vec<Ipv4Addr> {
    let parse = |line: &str| {
        let (address, _port) = line.split_whitespace().nth(1)?.split_once(':')?;
        Some(Ipv4Addr::from(u32::from_str_radix(address, 16).ok()?.to_ne_bytes()))
    };
    fs::read_to_string("/proc/net/udp").unwrap_or_default().lines().filter_map(parse).collect()
}

/// A failure to connect this machine to the nodes' network.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum UplinkError {
    #[error("cannot attach this machine to the nodes' bridge")]
    Switch(#[from] SwitchError),
    #[error("cannot set up this machine's end of the nodes' network")]
    Interface(#[from] InterfaceError),
    #[error(
        "all networks from 10.213.0.0/24 to 10.213.255.0/24 are in use; remove unused interfaces named hm*v1"
    )]
    NoFreeNetwork,
}

const SUBNET_FIRST_OCTET: u8 = 10;
const SUBNET_SECOND_OCTET: u8 = 213;

//! Marshals the network interface `ioctl` commands whose structure contains a pointer (see netdevice(7)).

use machine::remote_addr::RemoteAddr;

use super::PAYLOAD_BYTES;
use super::gather::{Gather, GatherError};
use super::layout::SlotPosition;
use super::length::to_usize;
use super::memory::{Fault, Memory, read_bytes, read_pointer, read_u32};
use super::request::{OutputCondition, OutputLength, PointerSite};
use super::unusable::invalid_address;
use super::vector::{self, Segment};

impl<M: Memory> Gather<'_, M> {
    /// Gathers a `struct ifconf`. Only its length field and that many bytes of the array are written back.
    pub(super) fn interfaces(&mut self, i: usize, addr: RemoteAddr) -> Result<(), GatherError> {
        let length = read_u32(self.memory, addr)?;
        let array = read_pointer(self.memory, addr.wrapping_add(IFC_BUF.into()))?;
        let capacity = if length.cast_signed() < 0 || array.is_null() { 0 } else { length };
        if capacity > PAYLOAD_BYTES {
            return Err(GatherError::TooMany);
        }
        let header =
            self.layout.put(&[length.into(), invalid_address(array, 1)].map(u64::to_le_bytes).concat())?;
        self.point(i, SlotPosition::Image(header));
        let to = vec![Segment { addr: array, len: capacity.into() }];
        if capacity > 0 && vector::writable_len(self.memory, &to)? > 0 {
            let filled = OutputLength::Cell { offset: header };
            let position = vector::reserve(&mut self.layout, to, filled, OutputCondition::Success)?.0;
            self.layout.point(PointerSite::Cell(header + IFC_BUF), position);
        }
        let cell = vec![Segment { addr, len: 4 }];
        self.layout.output(SlotPosition::Image(header), cell, OutputLength::Whole, OutputCondition::Success);
        Ok(())
    }

    /// Gathers a `struct ifreq` with an ethtool query for link state or driver information. Other ethtool commands are
    /// not forwarded.
    pub(super) fn ethtool(&mut self, i: usize, addr: RemoteAddr) -> Result<(), GatherError> {
        let request = read_bytes(self.memory, addr, IFREQ_BYTES)?;
        let data = read_pointer(self.memory, addr.wrapping_add(IFR_DATA.into()))?;
        let len = match read_u32(self.memory, data)? {
            ETHTOOL_GSET => 44,
            ETHTOOL_GDRVINFO => 196,
            ETHTOOL_GLINK => 8,
            // Three link mode bitmaps follow the structure. A first call without them queries their length.
            ETHTOOL_GLINKSETTINGS => {
                let words = read_bytes(self.memory, data.wrapping_add(MASK_WORDS), 1)?[0].cast_signed();
                48 + 3 * 4 * u64::try_from(words).unwrap_or(0)
            }
            _ => return Err(GatherError::NotForwarded),
        };
        let to = vec![Segment { addr: data, len }];
        if vector::writable_len(self.memory, &to)? < len {
            return Err(Fault { addr: data }.into());
        }
        let header = self.layout.put(&request)?;
        let position =
            SlotPosition::Image(self.layout.put(&read_bytes(self.memory, data, to_usize(len)?)?)?);
        self.point(i, SlotPosition::Image(header));
        self.layout.point(PointerSite::Cell(header + IFR_DATA), position);
        self.layout.output(position, to, OutputLength::Whole, OutputCondition::Success);
        Ok(())
    }
}

// Offsets and sizes from linux/if.h and linux/ethtool.h.
const IFC_BUF: u32 = 8;
const IFR_DATA: u32 = 16;
const IFREQ_BYTES: usize = 40;
const MASK_WORDS: u64 = 15;

const ETHTOOL_GSET: u32 = 0x1;
const ETHTOOL_GDRVINFO: u32 = 0x3;
const ETHTOOL_GLINK: u32 = 0xa;
const ETHTOOL_GLINKSETTINGS: u32 = 0x4c;

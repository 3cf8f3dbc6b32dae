//! Marshals the network interface `ioctl` commands whose structure contains a pointer (see netdevice(7)).

use machine::remote_addr::RemoteAddr;

use super::PAYLOAD_BYTES;
use super::gather::{ArgGatherer, GatherError};
use super::inaccessible::invalid_address;
use super::layout::{SlotPosition, narrow_len};
use super::memory::{MemFault, Memory, read_bytes, read_pointer, read_u32};
use super::request::{OutputCondition, OutputLength, PointerSite};
use super::vector::Segment;

impl<M: Memory> ArgGatherer<'_, M> {
    /// Marshals a `struct ifconf`. Only its length field and that many bytes of the array are written back.
    pub(super) fn gather_ifconf(&mut self, i: usize, addr: RemoteAddr) -> Result<(), GatherError> {
        let length = read_u32(self.memory, addr)?;
        let array = read_pointer(self.memory, addr.wrapping_add(IFC_BUF_OFFSET.into()))?;
        let capacity = if length.cast_signed() < 0 || array.is_null() { 0 } else { length };
        if capacity > PAYLOAD_BYTES {
            return Err(GatherError::TooManyItems);
        }
        let ifconf = [length.into(), invalid_address(array, 1)].map(u64::to_le_bytes);
        let header = self.append_arg(i, ifconf.as_flattened())?;
        let to = vec![Segment { addr: array, len: capacity.into() }];
        if capacity > 0 && self.writable_len(&to)? > 0 {
            let filled = OutputLength::LengthField { offset: header };
            let position = self.layout.reserve_output(to, filled, OutputCondition::Success)?.0;
            self.layout.add_fixup(PointerSite::InputOffset(header + IFC_BUF_OFFSET), position);
        }
        self.layout.copy_back(header, addr, 4, OutputCondition::Success);
        Ok(())
    }

    /// Marshals a `struct ifreq` with an ethtool query for link state or driver information. Other ethtool commands are
    /// not forwarded.
    pub(super) fn gather_ethtool(&mut self, i: usize, addr: RemoteAddr) -> Result<(), GatherError> {
        let request = read_bytes(self.memory, addr, IFREQ_BYTES)?;
        let data = read_pointer(self.memory, addr.wrapping_add(IFR_DATA_OFFSET.into()))?;
        let len = match read_u32(self.memory, data)? {
            ETHTOOL_GSET => 44,
            ETHTOOL_GDRVINFO => 196,
            ETHTOOL_GLINK => 8,
            // Three link mode bitmaps follow the structure. A first call without them queries their length.
            ETHTOOL_GLINKSETTINGS => {
                let words =
                    read_bytes(self.memory, data.wrapping_add(LINK_MODE_NWORDS_OFFSET), 1)?[0].cast_signed();
                48 + 3 * 4 * u64::try_from(words).unwrap_or(0)
            }
            _ => return Err(GatherError::NotForwarded),
        };
        if self.writable_len(&[Segment { addr: data, len }])? < len {
            return Err(MemFault { addr: data }.into());
        }
        let header = self.append_arg(i, &request)?;
        let offset = self.layout.append_input(&read_bytes(self.memory, data, narrow_len(len)?)?)?;
        self.layout
            .add_fixup(PointerSite::InputOffset(header + IFR_DATA_OFFSET), SlotPosition::Input(offset));
        self.layout.copy_back(offset, data, len, OutputCondition::Success);
        Ok(())
    }
}

// Offsets and sizes from linux/if.h and linux/ethtool.h.
const IFC_BUF_OFFSET: u32 = 8;
const IFR_DATA_OFFSET: u32 = 16;
const IFREQ_BYTES: usize = 40;
const LINK_MODE_NWORDS_OFFSET: u64 = 15;

const ETHTOOL_GSET: u32 = 0x1;
const ETHTOOL_GDRVINFO: u32 = 0x3;
const ETHTOOL_GLINK: u32 = 0xa;
const ETHTOOL_GLINKSETTINGS: u32 = 0x4c;

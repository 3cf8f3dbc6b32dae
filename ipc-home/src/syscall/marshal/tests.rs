use std::cell::RefCell;

use machine::remote_addr::RemoteAddr;

use super::*;

mod buffers;
mod contained;
mod futex;
mod fuzz;
mod hostile;
mod inaccessible;
mod pieces;
mod sockets;

/// Fake body memory with a single mapping. Tests write it through `put`, and scattering writes it through `Memory`.
struct Body {
    bytes: RefCell<Vec<u8>>,
    writable: bool,
}

const BODY_BASE: u64 = 0x7f00_0000_0000;
const BODY_BYTES: usize = 1 << 20;
/// Initial value of every byte of the fake memory.
const UNTOUCHED: u8 = 0xaa;

impl Body {
    fn new() -> Body {
        Body { bytes: RefCell::new(vec![UNTOUCHED; BODY_BYTES]), writable: true }
    }

    fn read_only() -> Body {
        Body { writable: false, ..Body::new() }
    }

    /// Puts bytes at an offset and returns their address.
    fn put(&self, offset: usize, bytes: &[u8]) -> u64 {
        self.bytes.borrow_mut()[offset..offset + bytes.len()].copy_from_slice(bytes);
        BODY_BASE + offset as u64
    }

    fn get(&self, addr: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.read(RemoteAddr::new(addr), &mut bytes).unwrap();
        bytes
    }

    fn range(addr: RemoteAddr, len: usize) -> Result<std::ops::Range<usize>, MemFault> {
        let start = addr.get().checked_sub(BODY_BASE).ok_or(MemFault { addr })?;
        let start = usize::try_from(start).map_err(|_| MemFault { addr })?;
        let end = start.checked_add(len).filter(|&end| end <= BODY_BYTES).ok_or(MemFault { addr })?;
        Ok(start..end)
    }
}

impl Memory for Body {
    fn read(&self, addr: RemoteAddr, buf: &mut [u8]) -> Result<(), MemFault> {
        buf.copy_from_slice(&self.bytes.borrow()[Body::range(addr, buf.len())?]);
        Ok(())
    }

    fn write(&self, addr: RemoteAddr, data: &[u8]) -> Result<(), MemFault> {
        let range = Body::range(addr, data.len())?;
        if !self.writable {
            return Err(MemFault { addr });
        }
        self.bytes.borrow_mut()[range].copy_from_slice(data);
        Ok(())
    }

    fn writable_len(&self, addr: RemoteAddr, len: u64) -> Result<u64, MemFault> {
        let available = (BODY_BASE + BODY_BYTES as u64).saturating_sub(addr.get());
        Ok(if self.writable && addr.get() >= BODY_BASE { len.min(available) } else { 0 })
    }
}

/// A fake slot at home, as the kernel sees it. An access outside it fails the test.
struct Slot {
    bytes: Vec<u8>,
}

const SLOT_BASE: u64 = 0x5500_0000_0000;
/// Fill value that stands for data left in the slot by earlier calls.
const STALE: u8 = 0xee;

impl Slot {
    fn range(addr: u64, len: usize) -> std::ops::Range<usize> {
        let start =
            usize::try_from(addr.checked_sub(SLOT_BASE).expect("the pointer must not be below the slot"))
                .unwrap();
        assert!(
            start + len <= SLOT_BYTES as usize,
            "the kernel accesses {len} bytes at offset {start}, outside the slot"
        );
        start..start + len
    }

    fn read(&self, addr: u64, len: usize) -> &[u8] {
        &self.bytes[Slot::range(addr, len)]
    }

    fn write(&mut self, addr: u64, data: &[u8]) {
        self.bytes[Slot::range(addr, data.len())].copy_from_slice(data);
    }

    fn u32(&self, addr: u64) -> u32 {
        u32::from_le_bytes(self.read(addr, 4).try_into().unwrap())
    }

    fn u64(&self, addr: u64) -> u64 {
        u64::from_le_bytes(self.read(addr, 8).try_into().unwrap())
    }
}

/// Forwards one call end to end. `kernel` simulates home's kernel and gets the relocated arguments.
fn forward(nr: i64, args: [u64; 6], body: &Body, kernel: impl FnOnce([u64; 6], &mut Slot) -> i64) -> i64 {
    let plan = gather(u32::try_from(nr).unwrap(), &args, body).unwrap();
    run(plan, body, kernel)
}

fn run(plan: GatheredCall, body: &Body, kernel: impl FnOnce([u64; 6], &mut Slot) -> i64) -> i64 {
    let placed = relocate(plan.request, &plan.input, RemoteAddr::new(SLOT_BASE), SLOT_BYTES).unwrap();
    let mut slot = Slot { bytes: vec![STALE; SLOT_BYTES as usize] };
    slot.write(SLOT_BASE, &placed.input);
    let result = kernel(placed.args, &mut slot);
    let read = |offset: u32, buf: &mut [u8]| {
        buf.copy_from_slice(slot.read(SLOT_BASE + u64::from(offset), buf.len()));
        Ok::<(), std::convert::Infallible>(())
    };
    let reply = placed.collect_outputs(result, read).unwrap();
    plan.scatter.write_outputs(result, &reply, body).unwrap()
}

/// Returns the errno of a call that either is not forwarded or fails at home with `EFAULT`.
fn errno(nr: i64, args: [u64; 6], body: &Body) -> i32 {
    match gather(u32::try_from(nr).unwrap(), &args, body) {
        Ok(plan) => i32::try_from(-run(plan, body, |_, _| -i64::from(libc::EFAULT))).unwrap(),
        Err(error) => error.errno(),
    }
}

fn words(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

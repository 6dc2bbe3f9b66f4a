//! Makes the random bytes of a test process depend on a seed.
//!
//! The standard library and `rand` get their seeds from the function `getrandom` of libc, and let a program replace it.
//! With that, the seed decides the order of each `HashMap`, the choices of `tokio::select!`, and every jitter, also in
//! dependencies. `mad-turmoil` does the same, but also stops the clocks of the program.

use std::{
    ffi::{c_uint, c_void},
    sync::{Mutex, PoisonError},
};

use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus};

static SOURCE: Mutex<Option<Xoshiro256PlusPlus>> = Mutex::new(None);

/// Replaces the randomness of the system. A thread draws its seeds only once, so start a new one afterwards.
///
/// # Panics
///
/// If it is called twice, or after the first map of ahash was created.
pub fn set_seed(seed: u64) {
    *SOURCE.lock().unwrap_or_else(PoisonError::into_inner) = Some(Xoshiro256PlusPlus::seed_from_u64(seed));
    assert!(ahash::random_state::set_random_source(WithoutAddresses).is_ok(), "set the seed before all else");
}

/// By default, ahash mixes addresses into the seed of each map. The stores of kube are such maps.
struct WithoutAddresses;

impl ahash::random_state::RandomSource for WithoutAddresses {
    fn gen_hasher_seed(&self) -> usize {
        0
    }
}

/// Fills the buffer as `getrandom(2)` does. Until [`set_seed`] is called, it asks the kernel.
///
/// # Safety
///
/// `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    let mut source = SOURCE.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(source) = source.as_mut() else {
        // SAFETY: the system call has the same requirement as this function.
        let written = unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) };
        return isize::try_from(written).unwrap_or(-1);
    };
    for index in 0..length {
        // SAFETY: the index is within the buffer.
        unsafe { buffer.cast::<u8>().add(index).write(source.random()) };
    }
    length.cast_signed()
}

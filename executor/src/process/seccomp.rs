//! The seccomp filter for commands, which denies system calls whose effects no namespace confines,
//! and stops those that a tracer observes.
//!
//! Invariant: the rules also apply to 32-bit programs. The filter is assembled by hand for that
//! reason: `seccompiler` supports one architecture per filter, and kills programs of any other.

use super::trace::syscalls::{LOCK_COMMANDS, SyscallWidth, TracedCall};

/// Whether a command may give files the setuid or setgid bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SetuidPolicy {
    /// The command writes only under the data directory, which other users cannot enter.
    Allowed,
    /// The command writes to a shared directory, where any user could run such a file with the
    /// privileges of the node's user.
    Denied,
}

// Offsets in `seccomp_data`. Each argument has 8 bytes, of which the rules read the lower half.
const NUMBER_OFFSET: u32 = 0;
const ARCHITECTURE_OFFSET: u32 = 4;
const ARGUMENTS_OFFSET: u32 = 16;
// Classic BPF opcodes.
const LOAD: u16 = 0x20;
const AND: u16 = 0x54;
const JUMP: u16 = 0x05;
const JUMP_IF_EQUAL: u16 = 0x15;
const JUMP_IF_ANY_BIT: u16 = 0x45;
const RETURN: u16 = 0x06;
/// The bit that is set in the system call numbers of the x32 ABI.
pub(super) const X32_BIT: u32 = 0x4000_0000;
/// The flags with which `open` uses its mode argument: `O_CREAT` and `__O_TMPFILE`.
const CREATING_FLAGS: u32 =
    (libc::O_CREAT | (libc::O_TMPFILE & !libc::O_DIRECTORY)).cast_unsigned();
/// The PID of bubblewrap's init process inside the sandbox.
const INIT_PID: u32 = 1;
// These calls have the same number on every architecture.
const IO_URING_SETUP: u32 = 425;
const OPENAT2: u32 = 437;
const FCHMODAT2: u32 = 452;

/// The system call numbers of one ABI.
struct SyscallAbi {
    /// `add_key`, `request_key` and `keyctl`.
    keyring: [u32; 3],
    socketcall: Option<u32>,
    socket: u32,
    prctl: u32,
    /// The x32 ABI has separate numbers for `ptrace` and `process_vm_writev`.
    ptrace: &'static [u32],
    process_vm_writev: &'static [u32],
    /// `fcntl` and `fcntl64`.
    fcntl: &'static [u32],
    /// Calls whose second argument is a mode: `chmod`, `fchmod`, `creat` and `mknod`.
    mode_second: &'static [u32],
    /// Calls whose third argument is a mode: `fchmodat`, `fchmodat2` and `mknodat`.
    mode_third: [u32; 3],
    open: Option<u32>,
    openat: u32,
}

/// `AUDIT_ARCH_X86_64`.
#[cfg(target_arch = "x86_64")]
pub(super) const NATIVE_ARCHITECTURE: u32 = 0xC000_003E;
/// x86-64 and i386.
#[cfg(target_arch = "x86_64")]
const ABIS: [SyscallAbi; 2] = [
    SyscallAbi {
        keyring: [248, 249, 250],
        socketcall: None,
        socket: 41,
        prctl: 157,
        ptrace: &[101, 521],
        process_vm_writev: &[311, 540],
        fcntl: &[72],
        mode_second: &[90, 91, 85, 133],
        mode_third: [268, FCHMODAT2, 259],
        open: Some(2),
        openat: 257,
    },
    SyscallAbi {
        keyring: [286, 287, 288],
        socketcall: Some(102),
        socket: 359,
        prctl: 172,
        ptrace: &[26],
        process_vm_writev: &[348],
        fcntl: &[55, 221],
        mode_second: &[15, 94, 8, 14],
        mode_third: [306, FCHMODAT2, 297],
        open: Some(5),
        openat: 295,
    },
];

/// `AUDIT_ARCH_AARCH64`.
#[cfg(not(target_arch = "x86_64"))]
pub(super) const NATIVE_ARCHITECTURE: u32 = 0xC000_00B7;
/// AArch64 and 32-bit Arm.
#[cfg(not(target_arch = "x86_64"))]
const ABIS: [SyscallAbi; 2] = [
    SyscallAbi {
        keyring: [217, 218, 219],
        socketcall: None,
        socket: 198,
        prctl: 167,
        ptrace: &[117],
        process_vm_writev: &[271],
        fcntl: &[25],
        mode_second: &[52],
        mode_third: [53, FCHMODAT2, 33],
        open: None,
        openat: 56,
    },
    SyscallAbi {
        keyring: [309, 310, 311],
        socketcall: Some(102),
        socket: 281,
        prctl: 172,
        ptrace: &[26],
        process_vm_writev: &[377],
        fcntl: &[55, 221],
        mode_second: &[15, 94, 8, 14],
        mode_third: [333, FCHMODAT2, 324],
        open: Some(5),
        openat: 322,
    },
];

/// Blocks a system call if all conditions hold. The call fails with `errno`, or reports success if
/// that is 0.
struct SeccompRule {
    call: u32,
    conditions: Vec<SyscallArgCondition>,
    errno: i32,
}

/// A test of one system call argument, given as the argument's index and an operand.
#[derive(Clone, Copy)]
enum SyscallArgCondition {
    Equals(u32, u32),
    HasAnyBit(u32, u32),
}

/// `sock_filter`: the opcode, how many instructions to skip if its comparison holds, how many if
/// not, and the operand.
type BpfInstruction = (u16, u8, u8, u32);

/// Builds the BPF program for bubblewrap's `--seccomp`.
pub(super) fn build_filter(set_id_bits: SetuidPolicy, is_traced: bool) -> Vec<u8> {
    let [native, compat] = [SyscallWidth::Native, SyscallWidth::Compat32].map(|width| {
        let program = ABIS[width as usize].compile(set_id_bits);
        match is_traced {
            true => trace_allowed_calls(program, width),
            false => program,
        }
    });
    let dispatch = vec![
        (LOAD, 0, 0, ARCHITECTURE_OFFSET),
        (JUMP_IF_EQUAL, 1, 0, NATIVE_ARCHITECTURE),
        (JUMP, 0, 0, native.len() as u32),
    ];
    let mut bytes = Vec::new();
    for (opcode, if_true, if_false, operand) in [dispatch, native, compat].concat() {
        bytes.extend(opcode.to_ne_bytes());
        bytes.extend([if_true, if_false]);
        bytes.extend(operand.to_ne_bytes());
    }
    bytes
}

/// Extends a program, so that the calls which it allows stop for the tracer if they are of interest.
fn trace_allowed_calls(
    mut program: Vec<BpfInstruction>,
    width: SyscallWidth,
) -> Vec<BpfInstruction> {
    const ALLOW: BpfInstruction = (RETURN, 0, 0, libc::SECCOMP_RET_ALLOW);
    const TRACE: BpfInstruction = (RETURN, 0, 0, libc::SECCOMP_RET_TRACE);
    let load_argument = |position: u32| (LOAD, 0, 0, ARGUMENTS_OFFSET + 8 * position);

    for (following, instruction) in (0..).zip(program.iter_mut().rev()) {
        if *instruction == ALLOW {
            *instruction = (JUMP, 0, 0, following);
        }
    }
    program.extend([(LOAD, 0, 0, NUMBER_OFFSET), (AND, 0, 0, !X32_BIT)]);
    for (number, call) in width.traced_calls() {
        let body = match call {
            TracedCall::FileControl => {
                let tests = LOCK_COMMANDS.map(|command| [(JUMP_IF_EQUAL, 0, 1, command), TRACE]);
                [&[load_argument(1)], tests.as_flattened(), &[ALLOW]].concat()
            }
            TracedCall::CloneUntraced => {
                let is_untraced = (JUMP_IF_ANY_BIT, 0, 1, libc::CLONE_UNTRACED.cast_unsigned());
                vec![load_argument(0), is_untraced, TRACE, ALLOW]
            }
            _ => vec![TRACE],
        };
        program.push((JUMP_IF_EQUAL, 0, body.len() as u8, number));
        program.extend(body);
    }
    program.push(ALLOW);
    program
}

impl SyscallAbi {
    /// Compiles a BPF program that applies the rules and allows every other system call.
    fn compile(&self, set_id_bits: SetuidPolicy) -> Vec<BpfInstruction> {
        let mut rules = self.base_rules();
        if set_id_bits == SetuidPolicy::Denied {
            rules.extend(self.set_id_rules());
        }
        let mut program = vec![(LOAD, 0, 0, NUMBER_OFFSET), (AND, 0, 0, !X32_BIT)];
        program.extend(rules.iter().flat_map(SeccompRule::compile));
        program.push((RETURN, 0, 0, libc::SECCOMP_RET_ALLOW));
        program
    }

    fn base_rules(&self) -> Vec<SeccompRule> {
        // The kernel keyring holds the user's Kerberos tickets and disk keys. io_uring and
        // `socketcall` could open sockets that bypass this filter.
        let always = self
            .keyring
            .into_iter()
            .chain([IO_URING_SETUP])
            .chain(self.socketcall);
        let mut rules: Vec<_> = always.map(|call| SeccompRule::deny(call, &[])).collect();
        // Vsock sockets connect a virtual machine to its host.
        rules.push(SeccompRule::deny(
            self.socket,
            &[SyscallArgCondition::Equals(
                0,
                libc::AF_VSOCK.cast_unsigned(),
            )],
        ));
        // With a file lease, a command could delay all others that open its inputs.
        let takes_lease = SyscallArgCondition::Equals(1, libc::F_SETLEASE.cast_unsigned());
        rules.extend(
            self.fcntl
                .iter()
                .map(|call| SeccompRule::deny(*call, &[takes_lease])),
        );
        // Deny `ptrace` and `process_vm_writev` on the sandbox's init process. Init runs without
        // this filter until it has started the command, and it kills the sandbox when the node
        // dies, so code injected into it could evade the filter and outlive the node. `sandbox`
        // masks `/proc/1/mem` for the same reason.
        rules.extend(
            self.ptrace
                .iter()
                .map(|call| SeccompRule::deny(*call, &[SyscallArgCondition::Equals(1, INIT_PID)])),
        );
        rules.extend(
            self.process_vm_writev
                .iter()
                .map(|call| SeccompRule::deny(*call, &[SyscallArgCondition::Equals(0, INIT_PID)])),
        );
        // Ignore `prctl(PR_SET_DUMPABLE, 0)`: it would hide the process's open files from a
        // non-root node, which must count deleted but open files against the disk limit. The call
        // reports success, because some programs exit if it fails.
        let clears_dumpable = vec![
            SyscallArgCondition::Equals(0, libc::PR_SET_DUMPABLE.cast_unsigned()),
            SyscallArgCondition::Equals(1, 0),
        ];
        rules.push(SeccompRule {
            call: self.prctl,
            conditions: clears_dumpable,
            errno: 0,
        });
        rules
    }

    /// The equivalent of systemd's `RestrictSUIDSGID=`. `mkdir` needs no rule, because the kernel
    /// ignores both bits there.
    fn set_id_rules(&self) -> Vec<SeccompRule> {
        let sets_id =
            |argument| SyscallArgCondition::HasAnyBit(argument, libc::S_ISUID | libc::S_ISGID);
        let creates = |argument| SyscallArgCondition::HasAnyBit(argument, CREATING_FLAGS);
        let mut rules = Vec::new();
        rules.extend(
            self.mode_second
                .iter()
                .map(|call| SeccompRule::deny(*call, &[sets_id(1)])),
        );
        rules.extend(
            self.mode_third
                .iter()
                .map(|call| SeccompRule::deny(*call, &[sets_id(2)])),
        );
        rules.extend(
            self.open
                .map(|call| SeccompRule::deny(call, &[creates(1), sets_id(2)])),
        );
        rules.push(SeccompRule::deny(self.openat, &[creates(2), sets_id(3)]));
        // `openat2` passes the mode behind a pointer, which a filter cannot follow. On `ENOSYS`,
        // programs fall back to `openat`.
        rules.push(SeccompRule {
            call: OPENAT2,
            conditions: Vec::new(),
            errno: libc::ENOSYS,
        });
        rules
    }
}

impl SeccompRule {
    fn deny(call: u32, conditions: &[SyscallArgCondition]) -> Self {
        Self {
            call,
            conditions: conditions.to_vec(),
            errno: libc::EPERM,
        }
    }

    /// Compiles this rule to BPF instructions. They expect the system call number in the
    /// accumulator, and fall through with it unchanged if the rule is for another call. Otherwise
    /// they return a verdict, so each system call can have only one rule.
    fn compile(&self) -> Vec<BpfInstruction> {
        let mut body = Vec::new();
        for condition in &self.conditions {
            let (jump, argument, operand) = match *condition {
                SyscallArgCondition::Equals(argument, value) => (JUMP_IF_EQUAL, argument, value),
                SyscallArgCondition::HasAnyBit(argument, bits) => (JUMP_IF_ANY_BIT, argument, bits),
            };
            body.push((LOAD, 0, 0, ARGUMENTS_OFFSET + 8 * argument));
            body.push((jump, 1, 0, operand));
            body.push((RETURN, 0, 0, libc::SECCOMP_RET_ALLOW));
        }
        body.push((
            RETURN,
            0,
            0,
            libc::SECCOMP_RET_ERRNO | self.errno.cast_unsigned(),
        ));
        let skip_body = u8::try_from(body.len()).expect("a rule has at most two conditions");
        [vec![(JUMP_IF_EQUAL, 0, skip_body, self.call)], body].concat()
    }
}

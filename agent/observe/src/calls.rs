//! The table of trapped system calls. The filter, the decoder and the restart rules all use it.

use crate::Operation::{
    self, Create, CreateSymlink, Execute, List, LookUp, ReadExtendedAttributes, Remove,
    SetAttributes, SetExtendedAttributes, SetTimes, Stat,
};

/// The highest system call number that this table accounts for (`rseq_slice_yield`). All higher
/// numbers are trapped, because they may access files in unknown ways.
pub(crate) const NEWEST: u32 = 471;

// These calls have the same number on all architectures, and libc does not name them all.
const FCHMODAT2: i64 = 452;
const SETXATTRAT: i64 = 463;
const GETXATTRAT: i64 = 464;
const LISTXATTRAT: i64 = 465;
const REMOVEXATTRAT: i64 = 466;
const OPEN_TREE_ATTR: i64 = 467;
const FILE_GETATTR: i64 = 468;
const FILE_SETATTR: i64 = 469;
const RENAMEAT: i64 = if cfg!(target_arch = "x86_64") { 264 } else { 38 };

/// The index of an argument in [`Arguments`].
pub(crate) type Index = usize;
pub(crate) type Arguments = [u64; 6];

/// What a trapped system call does, and where its arguments are.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Call {
    Path(Name, Operation),
    /// Acts on the descriptor in the first argument.
    Descriptor(Operation),
    /// `open` or `openat`. The `O_*` flags are in the argument after the path.
    Open(Name),
    /// `openat2`, which has its flags in a structure.
    OpenHow,
    Truncate,
    Rename {
        from: Name,
        to: Name,
        flags: Option<Index>,
    },
    Link {
        from: Name,
        to: Name,
    },
    Bind,
    Listen,
    Connect,
    SendTo,
    SendMessage,
    SendMessages,
    OtherProcess,
    /// Opens the System V object with the key in the first argument.
    IpcGet,
    /// `clock_nanosleep`, which the C library uses for every sleep. `nanosleep` is not trapped,
    /// because language runtimes call it directly and very often.
    Sleep,
    RingSetup,
    RingEnter,
    Ptrace,
    /// A call whose effects no event can describe. The text is the reason to report.
    Unsupported(&'static str),
}

/// The arguments that name a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Name {
    /// The directory descriptor that a relative path is resolved against. `None` stands for the
    /// working directory.
    pub(crate) directory: Option<Index>,
    pub(crate) path: Index,
    /// The `AT_*` flags.
    pub(crate) flags: Option<Index>,
    /// Whether a final symlink is followed unless the flags say otherwise.
    pub(crate) follows: bool,
}

impl Name {
    pub(crate) const fn path(path: Index) -> Self {
        Self { directory: None, path, flags: None, follows: true }
    }

    /// Describes a directory descriptor in argument `directory`, with the path in the next
    /// argument.
    pub(crate) const fn at(directory: Index) -> Self {
        Self { directory: Some(directory), ..Self::path(directory + 1) }
    }

    const fn flags(self, flags: Index) -> Self {
        Self { flags: Some(flags), ..self }
    }

    const fn no_follow(self) -> Self {
        Self { follows: false, ..self }
    }
}

const PATH: Name = Name::path(0);
const ENTRY: Name = PATH.no_follow();
const AT: Name = Name::at(0);
const ENTRY_AT: Name = AT.no_follow();

impl Call {
    /// Returns `None` for a call that is not trapped.
    pub(crate) fn from_number(number: i64) -> Option<Self> {
        use Call::{Descriptor, Path};
        let second_at = Name::at(2).no_follow();
        Some(match number {
            libc::SYS_openat => Self::Open(AT),
            libc::SYS_openat2 => Self::OpenHow,
            libc::SYS_truncate => Self::Truncate,
            libc::SYS_newfstatat => Path(AT.flags(3), Stat),
            libc::SYS_statx => Path(AT.flags(2), Stat),
            libc::SYS_faccessat => Path(AT, LookUp),
            libc::SYS_faccessat2 => Path(AT.flags(3), LookUp),
            libc::SYS_readlinkat => Path(ENTRY_AT, LookUp),
            libc::SYS_chdir | libc::SYS_statfs => Path(PATH, LookUp),
            libc::SYS_getxattr | libc::SYS_listxattr => Path(PATH, ReadExtendedAttributes),
            libc::SYS_lgetxattr | libc::SYS_llistxattr => Path(ENTRY, ReadExtendedAttributes),
            libc::SYS_fgetxattr | libc::SYS_flistxattr => Descriptor(ReadExtendedAttributes),
            GETXATTRAT | LISTXATTRAT => Path(AT.flags(2), ReadExtendedAttributes),
            FILE_GETATTR => Path(AT.flags(4), LookUp),
            libc::SYS_inotify_add_watch => Path(Name::path(1), LookUp),
            libc::SYS_fanotify_mark => Path(Name::at(3), LookUp),
            libc::SYS_name_to_handle_at => Path(ENTRY_AT.flags(4), LookUp),
            libc::SYS_getdents64 => Descriptor(List),
            libc::SYS_execve => Path(PATH, Execute),
            libc::SYS_execveat => Path(AT.flags(4), Execute),

            libc::SYS_mkdirat | libc::SYS_mknodat => Path(ENTRY_AT, Create),
            libc::SYS_symlinkat => Path(Name::at(1).no_follow(), CreateSymlink),
            libc::SYS_unlinkat => Path(ENTRY_AT, Remove),
            libc::SYS_linkat => Self::Link { from: ENTRY_AT.flags(4), to: second_at },
            RENAMEAT => Self::Rename { from: ENTRY_AT, to: second_at, flags: None },
            libc::SYS_renameat2 => Self::Rename { from: ENTRY_AT, to: second_at, flags: Some(4) },
            libc::SYS_fchmod | libc::SYS_fchown => Descriptor(SetAttributes),
            libc::SYS_fsetxattr | libc::SYS_fremovexattr => Descriptor(SetExtendedAttributes),
            libc::SYS_fchmodat => Path(AT, SetAttributes),
            FCHMODAT2 => Path(AT.flags(3), SetAttributes),
            libc::SYS_fchownat | FILE_SETATTR => Path(AT.flags(4), SetAttributes),
            libc::SYS_setxattr | libc::SYS_removexattr => Path(PATH, SetExtendedAttributes),
            libc::SYS_lsetxattr | libc::SYS_lremovexattr => Path(ENTRY, SetExtendedAttributes),
            SETXATTRAT | REMOVEXATTRAT => Path(AT.flags(2), SetExtendedAttributes),
            libc::SYS_utimensat => Path(AT.flags(3), SetTimes),

            libc::SYS_bind => Self::Bind,
            libc::SYS_listen => Self::Listen,
            libc::SYS_connect => Self::Connect,
            libc::SYS_sendto => Self::SendTo,
            libc::SYS_sendmsg => Self::SendMessage,
            libc::SYS_sendmmsg => Self::SendMessages,

            libc::SYS_kill
            | libc::SYS_pidfd_open
            | libc::SYS_rt_sigqueueinfo
            | libc::SYS_mq_open
            | libc::SYS_mq_unlink => Self::OtherProcess,
            libc::SYS_shmget | libc::SYS_semget | libc::SYS_msgget => Self::IpcGet,
            libc::SYS_clock_nanosleep => Self::Sleep,
            libc::SYS_io_uring_setup => Self::RingSetup,
            libc::SYS_io_uring_enter => Self::RingEnter,
            libc::SYS_ptrace => Self::Ptrace,

            libc::SYS_mount
            | libc::SYS_umount2
            | libc::SYS_open_tree
            | OPEN_TREE_ATTR
            | libc::SYS_move_mount
            | libc::SYS_fsopen
            | libc::SYS_fsmount
            | libc::SYS_fspick
            | libc::SYS_mount_setattr => Self::Unsupported("the step mounted a file system"),
            libc::SYS_chroot | libc::SYS_pivot_root => {
                Self::Unsupported("the step changed its root directory")
            }
            libc::SYS_setns => Self::Unsupported("the step entered another namespace"),
            libc::SYS_open_by_handle_at => {
                Self::Unsupported("the step opened a file by its handle")
            }
            libc::SYS_sethostname
            | libc::SYS_setdomainname
            | libc::SYS_settimeofday
            | libc::SYS_clock_settime
            | libc::SYS_swapon
            | libc::SYS_swapoff
            | libc::SYS_acct
            | libc::SYS_init_module
            | libc::SYS_finit_module
            | libc::SYS_delete_module => Self::Unsupported("the step changed a system setting"),
            _ if number > NEWEST.into() => {
                Self::Unsupported("the step made an unknown system call")
            }
            _ => return Self::from_legacy_number(number),
        })
    }

    /// The calls that newer architectures have only in their `*at` form.
    #[cfg(target_arch = "x86_64")]
    fn from_legacy_number(number: i64) -> Option<Self> {
        use Call::{Descriptor, Path};
        let second = Name::path(1).no_follow();
        Some(match number {
            libc::SYS_open => Self::Open(PATH),
            libc::SYS_creat => Path(PATH, Operation::Write { keeps_contents: false }),
            libc::SYS_stat => Path(PATH, Stat),
            libc::SYS_lstat => Path(ENTRY, Stat),
            libc::SYS_access => Path(PATH, LookUp),
            libc::SYS_readlink => Path(ENTRY, LookUp),
            libc::SYS_getdents => Descriptor(List),
            libc::SYS_mkdir | libc::SYS_mknod => Path(ENTRY, Create),
            libc::SYS_symlink => Path(second, CreateSymlink),
            libc::SYS_unlink | libc::SYS_rmdir => Path(ENTRY, Remove),
            libc::SYS_link => Self::Link { from: ENTRY, to: second },
            libc::SYS_rename => Self::Rename { from: ENTRY, to: second, flags: None },
            libc::SYS_chmod | libc::SYS_chown => Path(PATH, SetAttributes),
            libc::SYS_lchown => Path(ENTRY, SetAttributes),
            libc::SYS_utime | libc::SYS_utimes => Path(PATH, SetTimes),
            libc::SYS_futimesat => Path(AT, SetTimes),
            _ => return None,
        })
    }

    #[cfg(not(target_arch = "x86_64"))]
    fn from_legacy_number(_: i64) -> Option<Self> {
        None
    }

    /// Returns the argument that must be nonzero for the call to be trapped: the address length of
    /// `sendto`, or the number of requests that `io_uring_enter` submits. The kernel reads both
    /// arguments as 32-bit integers.
    pub(crate) fn required_argument(self) -> Option<Index> {
        match self {
            Self::SendTo => Some(5),
            Self::RingEnter => Some(1),
            _ => None,
        }
    }

    /// Whether the call connects or sends on the socket in its first argument, and so may block.
    pub(crate) fn transmits(self) -> bool {
        matches!(self, Self::Connect | Self::SendTo | Self::SendMessage | Self::SendMessages)
    }
}

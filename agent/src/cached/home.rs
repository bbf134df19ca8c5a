//! What programs keep in a home for themselves.

/// What programs fetched into a home, and cannot fetch again in a sandbox.
pub(super) const PACKAGES: [(&str, &str); 7] = [
    ("cargo", ".cargo/git"),
    ("cargo", ".cargo/registry"),
    ("dart", ".pub-cache/hosted"),
    ("dotnet", ".nuget/packages"),
    ("flutter", ".pub-cache/hosted"),
    ("go", "go/pkg/mod"),
    ("sbt", ".ivy2/cache"),
];

/// What programs write into a home for themselves, and write again where it is missing. All else
/// is meant: what was installed or set there. A cached step has no network, so what Maven puts
/// into `.m2` is installed, too.
pub(super) const OWN: [&str; 45] = [
    // By the rules of desktops: pip, Go, ccache, Bazel and many more.
    ".cache",
    // But for browsers, which their installers put there for later steps.
    "!.cache/Cypress",
    "!.cache/bazel",
    "!.cache/ms-playwright",
    "!.cache/puppeteer",
    // And what was built or installed there.
    "!.cache/pypoetry/virtualenvs",
    ".local/state",
    ".ccache",
    // Compilers and packagers: what they fetched, indexed or locked.
    ".bundle/cache",
    ".bun/install/cache",
    ".cargo/.global-cache",
    ".cargo/.package-cache*",
    ".cargo/git",
    ".cargo/registry",
    // Where packages were built, for others to find.
    ".cmake/packages",
    ".gradle",
    "!.gradle/*.properties",
    "!.gradle/init*",
    ".ivy2/cache",
    ".local/share/pnpm/store",
    ".local/share/virtualenv",
    ".npm",
    ".nuget",
    ".pub-cache",
    "!.pub-cache/bin",
    "!.pub-cache/global_packages",
    ".rustup",
    "!.rustup/toolchains",
    ".tox/distshare",
    ".yarn/berry",
    "go/pkg",
    // That they ran before, when they look for a newer version, and what they count.
    ".config/*-nodejs",
    ".config/configstore",
    ".config/go/telemetry",
    ".dart-tool",
    ".dotnet",
    "!.dotnet/tools",
    ".java",
    ".local/share/NuGet",
    ".templateengine",
    // What was typed, and which servers want to be asked safely.
    ".node_repl_history",
    ".python_history",
    ".lesshst",
    ".pki",
    ".wget-hsts",
];

//! Checks that host tools appear in the tool cache, and that jobs cannot modify the host's
//! installations through it.

use std::os::unix::fs::MetadataExt as _;

use steading_capabilities::skip;

use super::*;

#[test]
fn host_tools_are_added_to_the_tool_cache() {
    let dir = tempfile::tempdir().unwrap();
    let program = |path: &str, says: &str| {
        let path = dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, format!("#!/bin/sh\necho {says}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    };
    program("bin/node", "v24.1.0");
    program("bin/npm", "11");
    program("bin/python3.12", "3.12.4");
    program("sdk/bin/go", "x");
    program("lib/node_modules/corepack/dist/it.js", "x");
    symlink("../lib/node_modules/corepack/dist/it.js", dir.path().join("bin/corepack")).unwrap();
    program("lib/node_modules/part/it.js", "x");
    let needs = r#"{"dependencies": {"corepack": "1"}}"#;
    fs::write(dir.path().join("lib/node_modules/part/package.json"), needs).unwrap();
    symlink("../lib/node_modules/part/it.js", dir.path().join("bin/npx")).unwrap();
    program("pyenv/versions/3.11.7/bin/python", "x");
    program("pyenv/versions/mine/bin/python", "x");
    program("pyenv/versions/3.11.7/lib/python3.11/site-packages/pip/main", "x");
    program("pyenv/versions/3.9.1/bin/python", "x");
    program(
        "pyenv/versions/3.9.1/lib/python3.9/site-packages/setuptools-58.1.dist-info/METADATA",
        "x",
    );
    program("lib/libnode.so.137", "x");
    let for_builds = [
        "bin/python3.11-config",
        "lib/pkgconfig/python3.pc",
        "lib/python3.11/site-packages/setuptools-65.5.0.dist-info/RECORD",
    ];
    for_builds.iter().for_each(|it| program(&format!("pyenv/versions/3.11.7/{it}"), "x"));
    fs::write(dir.path().join("sdk/VERSION"), "go1.27.3\ntime x\n").unwrap();
    let at = ToolSearchPaths {
        path: std::env::join_paths(["bin", "sdk/bin", "none"].map(|name| dir.path().join(name)))
            .unwrap()
            .into_string()
            .unwrap(),
        home: None,
        pyenv: Some(dir.path().join("pyenv")),
    };
    let workspace = Workspace::create(dir.path().join("work/0"), None).unwrap();
    for action in ["actions/setup-node", "actions/setup-python", "actions/setup-go", "a/other"] {
        offer(&find(action, &[], &at), &workspace).unwrap();
        // Offering the tools again, as for a later job, must succeed.
        offer(&find(action, &[], &at), &workspace).unwrap();
    }
    let arch = if cfg!(target_arch = "aarch64") { "arm64" } else { "x64" };
    let tools = &workspace.step_paths().tools;
    for (tool, inside) in [
        ("node/24.1.0", "bin/npm"),
        ("Python/3.12.4", "bin/python3"),
        ("Python/3.11.7", "bin/python"),
        ("Python/3.11.7", "lib/python3.11/site-packages/steading.pth"),
        ("Python/3.9.1", "lib/python3.9/site-packages/setuptools-58.1.egg-info/PKG-INFO"),
        ("go/1.27.3", "VERSION"),
        ("node/24.1.0", "bin/corepack"),
        ("node/24.1.0", "lib/libnode.so.137"),
    ] {
        assert!(tools.join(tool).join(arch).join(inside).is_file(), "{tool}");
        assert!(tools.join(tool).join(format!("{arch}.complete")).is_file(), "{tool}");
    }
    for file in for_builds.map(|it| tools.join("Python/3.11.7").join(arch).join(it)) {
        assert!(file.is_file() && !file.parent().unwrap().is_symlink(), "{file:?}");
    }
    assert!(!tools.join("Python/mine").exists());
    assert_eq!(find("setup-python", &["Python-Lint".to_owned()], &at), []);

    // Entries that an action installed are kept, and entries that the agent created are refreshed.
    let own = tools.join("node/24.1.0").join(arch);
    assert!(own.join("bin/npx").is_file() && !own.join("lib/node_modules/part").exists());
    // npm 10 replaces the symlink only if it has this form.
    let link = fs::read_link(own.join("bin/corepack")).unwrap();
    assert_eq!(link, Path::new("../lib/node_modules/corepack/dist/it.js"));
    assert!(
        own.join("bin/corepack").canonicalize().unwrap().starts_with(own.canonicalize().unwrap())
    );
    program("bin/node", "v24.1.0 # another one");
    fs::remove_file(tools.join(format!("go/1.27.3/{arch}.{MARKER_SUFFIX}"))).unwrap();
    fs::remove_dir_all(tools.join("go/1.27.3").join(arch)).unwrap();
    fs::remove_dir_all(dir.path().join("pyenv/versions/3.9.1")).unwrap();
    fs::create_dir(tools.join("Python/3.14.0")).unwrap();
    for action in ["setup-node", "setup-go", "setup-python"] {
        offer(&find(action, &[], &at), &workspace).unwrap();
    }
    assert!(fs::read_to_string(own.join("bin/node")).unwrap().contains("another"));
    assert!(!tools.join("Python/3.9.1").exists() && tools.join("Python/3.14.0").exists());
    assert!(!tools.join("go/1.27.3").join(arch).exists());
}

#[test]
fn host_tool_files_keep_their_owner() {
    if !nix::unistd::geteuid().is_root() {
        skip("root", "only root can change the owner of a file");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let found = install_go(dir.path());
    assert_eq!(found.len(), 1);
    let workspace = Workspace::create(dir.path().join("work/0"), Some((70_000, 70_000)));
    let workspace = workspace.unwrap();
    offer(&found, &workspace).unwrap();
    assert_eq!(complete_entries(&workspace), 1);
    for file in ["sdk", "sdk/bin/go", "sdk/VERSION"] {
        assert_eq!(fs::metadata(dir.path().join(file)).unwrap().uid(), 0, "{file}");
    }
}

#[test]
fn tool_that_the_job_cannot_see_is_not_offered() {
    let dir = tempfile::tempdir_in("/tmp").unwrap();
    let found = install_go(dir.path());
    let workspace = Workspace::create(dir.path().join("work/0"), None).unwrap();
    offer(&found, &workspace).unwrap();
    assert_eq!(complete_entries(&workspace), 1);
    // The next job shares the tool cache, and its private `/tmp` hides the installation.
    let workspace = workspace.with_home().with_mounts(true);
    offer(&found, &workspace).unwrap();
    assert_eq!(complete_entries(&workspace), 0);
}

#[test]
fn entry_of_an_uninstalled_tool_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let workspace = Workspace::create(dir.path().join("work/0"), None).unwrap();
    offer(&install_go(dir.path()), &workspace).unwrap();
    assert_eq!(complete_entries(&workspace), 1);
    fs::remove_dir_all(dir.path().join("sdk")).unwrap();
    offer(&[], &workspace).unwrap();
    assert_eq!(complete_entries(&workspace), 0);
}

#[test]
fn symlinks_in_the_tool_cache_are_not_written_through() {
    let dir = tempfile::tempdir().unwrap();
    let workspace = Workspace::create(dir.path().join("work/0"), None).unwrap();
    let (entry, other) = (workspace.step_paths().tools.join("go/1.27.3"), dir.path().join("other"));
    let found = install_go(dir.path());
    fs::write(&other, "unchanged").unwrap();
    fs::create_dir_all(&entry).unwrap();
    for name in ["x.steading", "x.complete"] {
        symlink(&other, entry.join(name)).unwrap();
    }
    put(&found[0], "x", &workspace).unwrap();
    assert!(entry.join("x/bin/go").is_file());
    assert_eq!(fs::read_to_string(other).unwrap(), "unchanged");
}

/// Creates a Go installation in `dir/sdk`, and returns it as `setup-go` finds it.
fn install_go(dir: &Path) -> Vec<Tool> {
    fs::create_dir_all(dir.join("sdk/bin")).unwrap();
    fs::write(dir.join("sdk/bin/go"), "").unwrap();
    fs::write(dir.join("sdk/VERSION"), "go1.27.3\n").unwrap();
    let path = dir.join("sdk/bin").display().to_string();
    find("setup-go", &[], &ToolSearchPaths { path, home: None, pyenv: None })
}

/// Counts the entries that `setup-go` would accept for that installation.
fn complete_entries(workspace: &Workspace) -> usize {
    let entry = workspace.host_path(&workspace.step_paths().tools.join("go/1.27.3"));
    entry_names(&entry, |name| name.ends_with(".complete")).count()
}

#[test]
fn offered_python_installs_packages_into_the_jobs_directory() {
    let at = ToolSearchPaths { path: "/usr/bin".to_owned(), home: None, pyenv: None };
    let found = find("setup-python", &[], &at);
    let Some(Tool { version, .. }) = found.first() else {
        skip("python", "/usr/bin has no Python");
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let workspace = Workspace::create(dir.path().join("work/0"), None).unwrap();
    offer(&found, &workspace).unwrap();
    let arch = if cfg!(target_arch = "aarch64") { "arm64" } else { "x64" };
    let root = workspace.step_paths().tools.join("Python").join(version).join(arch);
    let ask = "import os, sys, sysconfig; print(sys.prefix == sys.base_prefix, os.path.realpath(sysconfig.get_path('purelib', \
        getattr(sysconfig, 'get_preferred_scheme', lambda it: 'posix_prefix')('prefix'))))";
    let own = root.canonicalize().unwrap();
    // The second case imitates the interpreter probe of uv 0.14.
    for (who, is_installed) in
        [("", "False"), ("# from python.get_interpreter_info import main", "True")]
    {
        let said = capture_stdout(&root.join("bin/python3"), &["-I", "-c", &format!("{ask}{who}")])
            .unwrap();
        assert!(said.starts_with(&format!("{is_installed} {}/lib/", own.display())), "{said}");
        assert!(said.trim().ends_with("/site-packages"), "{said}");
    }
    for (module, is_base) in [("poetry.utils.env", "True\n"), ("virtualenv", "False\n")] {
        let ask = format!(
            "import sys; __name__ = '{module}'; print(getattr(sys, 'real_prefix', 0) == sys.prefix)"
        );
        assert_eq!(capture_stdout(&root.join("bin/python3"), &["-c", &ask]).unwrap(), is_base);
    }
    // uv must not see the host's standard library directory, which may contain an
    // `EXTERNALLY-MANAGED` marker.
    let ask = "import sysconfig; print(sysconfig.get_path('stdlib')) # get_interpreter_info";
    assert!(
        capture_stdout(&root.join("bin/python3"), &["-I", "-c", ask])
            .unwrap()
            .starts_with(&*root.to_string_lossy())
    );
    let ask = "import sys; print(sum(it.endswith('-packages') for it in sys.path))";
    assert_eq!(
        capture_stdout(&root.join("bin/python3"), &["-I", "-c", ask]).unwrap(),
        "1\n",
        "none is seen twice"
    );
    let has_pip = Command::new("/usr/bin/python3").args(["-c", "import pip"]).output();
    if has_pip.is_ok_and(|output| output.status.success()) {
        let said = capture_stdout(&root.join("bin/pip"), &["--version"]).unwrap();
        assert!(said.starts_with("pip "), "{said}");
    }
}

#!/usr/bin/env bash
# usr.sh [python] [cc]: the files of a small /usr, with few programs, taken from this machine's, that $STEAD runs on, too.
set -eu
paths=()
for name in sh bash [ awk base64 basename cat chmod chown cmp cp cut date dd diff dirname du echo env expr false \
  find flock getconf getfattr grep head hostname id install ldd ln ls make mkdir mkfifo mktemp mount mv nice nproc od \
  printf pwd readlink realpath rev rm rmdir sed seq setarch setfattr setpriv setsid sha256sum sleep sort split stat \
  stty tail tee test timeout touch tr true truncate tty umount uname uniq unshare wc xargs yes; do
  path=$(PATH=/usr/sbin:/usr/bin type -P "$name") && paths+=("$path")
done
trees=(); [ ! -d /usr/lib/locale/C.utf8 ] || trees=(/usr/lib/locale/C.utf8)
for part; do
  case $part in
    python) paths+=(/usr/bin/python3)
      trees+=("$(/usr/bin/python3 -S -c 'import os; print(os.path.dirname(os.__file__))')");;
    cc) paths+=(/usr/bin/cc /usr/bin/as /usr/bin/ld /usr/bin/ar)
      for name in cc1 collect2; do paths+=("$(/usr/bin/cc -print-prog-name=$name)"); done
      for name in liblto_plugin.so crtbegin.o crtbeginS.o crtend.o crtendS.o libgcc.a libgcc_s.so libgcc_s.so.1 \
        crt1.o Scrt1.o crti.o crtn.o libc.so libc_nonshared.a include; do paths+=("$(/usr/bin/cc -print-file-name=$name)"); done
      paths+=(/usr/include/stdc-predef.h);;
    *) path=$(PATH=/usr/sbin:/usr/bin type -P "$part") && paths+=("$path");;
  esac
done
{ printf '%s\n' "${paths[@]}" "${trees[@]}"
  # Of a library that lies elsewhere, as that of a compiler in /opt, the loader then takes the system's.
  ldd "$STEAD" "${paths[@]}" 2>/dev/null | grep -o '/[^ ]*' | grep -v ':$' | sort -u | while read -r path; do
    case $path in /usr/*|/lib*) echo "$path";; *) ldconfig -p | grep -o "/.*/${path##*/}$" || true;; esac
  done
} | sort -u | while read -r path; do
  # With every link on the way.
  while :; do
    case $path in */../*) path=$(realpath -s "$path");; esac
    case $path in /lib*|/bin/*|/sbin/*) path=/usr$path;; esac
    echo "$path"
    [ -L "$path" ] || break
    to=$(readlink "$path"); case $to in /*) path=$to;; *) path=${path%/*}/$to;; esac
  done
done | grep '^/usr/' | sort -u | sed 's,^/,,'

# packaging/build-rpm defines the macros that are not rpm's own.
Name: keelfs
Version: %{keelfs_version}
Release: 1
Summary: POSIX file system for clusters
License: Apache-2.0
# The bundled Python and OpenSSL are private, and must not satisfy the dependencies of other packages.
AutoReqProv: no
Requires: ca-certificates, coreutils, glibc >= 2.34, grep, libgcc, libstdc++, sed, systemd, util-linux
Recommends: acl, fuse3

# The tree is already stripped and compiled.
%global __os_install_post %{nil}
%global _build_id_links none
%global _binary_payload w2T.xzdio
%global _buildhost localhost

%description
KeelFS keeps metadata on its own replicated servers, and file data in object
storage. This package has the server, the FUSE client, the gateways and the
dashboard, with their own Python and libraries.

%install
cp -alT "%{tree}" "%{buildroot}"
mv "%{buildroot}/usr/share/zsh/vendor-completions" "%{buildroot}/usr/share/zsh/site-functions"
install -Dm644 -t "%{buildroot}/usr/share/licenses/keelfs" "%{_topdir}/LICENSE"

%files
%defattr(-,root,root)
%license /usr/share/licenses/keelfs
%dir /etc/keelfs
%dir /var/lib/keelfs
/usr/bin/*
/usr/sbin/*
/usr/lib/keelfs
/usr/lib/systemd/system/*
/usr/lib/sysusers.d/*
/usr/share/bash-completion/completions/*
/usr/share/doc/keelfs
/usr/share/fish/*/*
/usr/share/keelfs
/usr/share/man/*/*
/usr/share/zsh/*/*

# The scripts are shared with the .deb, and take dpkg's arguments.
# postinst runs at the end of the transaction, because only then has an upgrade removed the old release's files.
%posttrans
set -- configure
%include %{_topdir}/postinst

%triggerin -- mlocate, plocate
[ -e /usr/lib/keelfs/bin/python ] || exit 0
set -- triggered
%include %{_topdir}/postinst

%preun
[ "$1" = 0 ] || exit 0
set -- remove
%include %{_topdir}/prerm

%postun
[ "$1" = 0 ] || exit 0
for action in remove purge; do
set -- $action
%include %{_topdir}/postrm
done

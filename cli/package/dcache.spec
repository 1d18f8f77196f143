# What cli/package/rpm makes a package of: files that are already built and laid out in %%{staged}.
Name:           dcache
Version:        %{version_given}
Release:        1
Summary:        Distributed cache that speaks the Redis protocol
License:        Apache-2.0
Requires:       ca-certificates
Requires(pre):  shadow-utils

# Files are stripped already, and there is nothing to compile.
%global __os_install_post %{nil}
%global debug_package %{nil}

%description
Any Redis client uses it unchanged, several nodes act as one cache, and one
command-line tool with a live dashboard operates it.

The package runs one node, which by default serves only the local machine.

%install
mkdir -p %{buildroot}
cp -a %{staged}/. %{buildroot}/
install -d -m 700 %{buildroot}/var/lib/dcache

%pre
getent group dcache >/dev/null || groupadd --system dcache
getent passwd dcache >/dev/null ||
  useradd --system --gid dcache --home-dir /var/lib/dcache --no-create-home --shell /sbin/nologin --comment dcache dcache

%post
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload || :
  # A new unit is enabled where the system's presets say so.
  if [ "$1" -eq 1 ]; then systemctl preset dcache.service || :; fi
fi

%preun
if [ "$1" -eq 0 ] && [ -d /run/systemd/system ]; then
  systemctl disable --now dcache.service || :
fi

%postun
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload || :
  # After an upgrade: hands over what the node serves, and is done when the node is ready again.
  if [ "$1" -ge 1 ]; then systemctl try-restart dcache.service || :; fi
fi

%files
%license /usr/share/licenses/dcache/LICENSE
%dir /etc/dcache
%config(noreplace) /etc/dcache/node.yaml
%attr(755, root, root) /usr/bin/dcache
/usr/lib/systemd/system/dcache.service
/usr/lib/systemd/system/dcache-source@.service
/usr/share/bash-completion/completions/dcache
/usr/share/fish/vendor_completions.d/dcache.fish
/usr/share/zsh/site-functions/_dcache
/usr/share/man/man*/*
%attr(700, dcache, dcache) %dir /var/lib/dcache

# Used by `cargo xtask dist`, which builds everything before. %%{tree} contains the files as they are installed.
Name: ossc
Version: %{version}
Release: 1
Summary: Loads models from OSS, S3 and model hubs while programs read them
# Licences of ossc, and of btf-rs and the GNU C Library in the program. /usr/share/doc/ossc/THIRD-PARTY lists all of them.
License: (MIT OR Apache-2.0) AND LGPL-2.1-or-later
URL: https://github.com/ossc/ossc
Recommends: ca-certificates
# The program is linked statically, but the generator would require a dynamic loader for it.
AutoReq: no

%description
ossc-agent brings a model from a bucket or a hub into local files and the page
cache while an unmodified program already reads them. A reader waits for the
bytes it asks for and never gets zeros instead. There is no FUSE mount.

%install
cp -a %{tree}/. %{buildroot}/

%files
# Some installed packages contain this file. Without the line, an upgrade would remove it, or rename it if it was edited.
%ghost %config(noreplace) %attr(0644, root, root) /etc/oss-connector/config.json
%dir /etc/oss-connector
/usr/bin/ossc-agent
/usr/lib/systemd/system/ossc-agent.service
/usr/lib/systemd/system/ossc-agent@.service
/usr/lib/systemd/system/ossc-hide.service
/usr/lib/systemd/system/ossc-keeper.service
%dir /usr/lib/systemd/system/basic.target.wants
/usr/lib/systemd/system/basic.target.wants/ossc-hide.service
/usr/share/bash-completion/completions/ossc-agent
/usr/share/doc/ossc
# Possibly no other installed package owns these directories.
%dir /usr/share/fish
%dir /usr/share/fish/vendor_completions.d
%dir /usr/share/zsh/site-functions
/usr/share/fish/vendor_completions.d/ossc-agent.fish
/usr/share/man/man1/ossc-agent*
/usr/share/zsh/site-functions/_ossc-agent

# The same as the scripts in packaging/debian, which explain each step.
%post
/usr/bin/ossc-agent connector install || true
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
fi

%preun
if [ "$1" = 0 ]; then
    /usr/bin/ossc-agent connector uninstall || true
    if [ -d /run/systemd/system ]; then
        systemctl stop ossc-agent.service 'ossc-agent@*.service' || true
        systemctl stop ossc-keeper.service || true
    fi
    systemctl --quiet disable ossc-agent.service ossc-agent@.service ossc-keeper.service || true
fi

%postun
if [ "$1" = 0 ]; then
    rm -rf /var/lib/ossc /sys/fs/bpf/ossc-*
fi
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    if [ "$1" -ge 1 ]; then
        systemctl try-restart ossc-keeper.service ossc-agent.service 'ossc-agent@*.service' || true
    fi
fi

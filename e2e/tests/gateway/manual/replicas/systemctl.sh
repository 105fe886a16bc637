#!/bin/sh
# Stands in for systemctl on a test's host. It runs the unit's command as the unit's user, and knows
# only sluice.service. /run/lifetime has the ID of a process that no gateway outlives.
set -eu
units=/etc/systemd/system
unit=$units/sluice.service

# setting NAME: its last value in the unit and the drop-ins.
setting() {
    cat $unit $units/sluice.service.d/*.conf 2>/dev/null | sed -n "s/^$1=//p" | tail -n 1
}

main_pid() {
    pid=$(cat /run/sluice.pid 2>/dev/null || echo 0)
    if [ -e "/proc/$pid/exe" ]; then echo "$pid"; else echo 0; fi
}

show() {
    echo "MainPID=$(main_pid)"
    if [ "$(main_pid)" = 0 ]; then echo ActiveState=inactive; else echo ActiveState=active; fi
    if [ ! -e $unit ]; then
        printf '%s\n' LoadState=not-found MemoryMax=infinity
        return
    fi
    if [ -e $units/enabled ]; then echo UnitFileState=enabled; else echo UnitFileState=disabled; fi
    limit=$(setting MemoryMax)
    printf '%s\n' LoadState=loaded "MemoryMax=${limit:-infinity}" "User=$(setting User)" \
        "ExecStart={ argv[]=$(setting ExecStart) ; }"
}

stop() {
    pid=$(main_pid)
    [ "$pid" = 0 ] || kill "$pid"
    while [ "$(main_pid)" != 0 ]; do sleep 0.1; done
}

# As with Type=notify, it returns once the gateway listens, and fails if that exits first.
start() {
    user=$(setting User)
    rm -f /run/sluice.pid
    (
        cd /
        # shellcheck disable=SC2046 # it is a command line
        setpriv --reuid="$user" --regid="$(id -g "$user")" --clear-groups --pdeathsig=KILL $(setting ExecStart) &
        echo $! >/run/sluice.new
        mv /run/sluice.new /run/sluice.pid
        tail --pid="$(cat /run/lifetime)" --sleep-interval=0.1 -f /dev/null
    ) </dev/null >>/var/log/sluice.log 2>&1 &
    until [ -e /run/sluice.pid ]; do sleep 0.1; done
    until [ "$(ss -Htln '( sport = :8443 or sport = :9443 )' | wc -l)" -ge 2 ]; do
        [ "$(main_pid)" != 0 ] || { echo "Job for sluice.service failed." >&2 && exit 1; }
        sleep 0.1
    done
}

echo "$*" >>/var/log/systemctl.log
case $* in
daemon-reload) ;;
'show sluice.service --property=MainPID --value') main_pid ;;
'show sluice.service --property='*) show ;;
'enable --quiet sluice.service') [ -e $unit ] && touch $units/enabled ;;
'disable --quiet sluice.service') rm -f $units/enabled ;;
'disable --quiet --now sluice.service') rm -f $units/enabled && stop ;;
'stop sluice.service') stop ;;
'restart sluice.service')
    stop
    start
    ;;
*) echo "unknown command or unit: $*" >&2 && exit 1 ;;
esac

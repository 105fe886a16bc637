//! Lets a full-screen command quit on `q`. That needs a change of the terminal's mode, which is
//! undone on a return, a signal, a panic and Ctrl-Z.

use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::io::{ioctl_fionread, read};
use rustix::process::{Signal, getpgrp, getpid, kill_process};
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetpgrp, tcsetattr};
use tokio::signal::unix::{SignalKind, signal};

/// Too short for a person to notice. A blocking read would stop the job after Ctrl-Z and `bg`, and
/// `O_NONBLOCK` would affect the shell too.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The terminal's own mode, while it is changed. A panic aborts without running destructors.
static SAVED_MODE: Mutex<Option<Termios>> = Mutex::new(None);

struct RestoreOnDrop;

impl Drop for RestoreOnDrop {
    fn drop(&mut self) {
        restore_terminal();
    }
}

/// Returns when `q` is pressed, or a signal asks the process to end.
pub(crate) async fn wait_for_quit() -> io::Result<()> {
    let listen = |kind: Signal| signal(SignalKind::from_raw(kind.as_raw()));
    let mut interrupt = listen(Signal::INT)?;
    let mut terminate = listen(Signal::TERM)?;
    let mut quit = listen(Signal::QUIT)?;
    let mut hang_up = listen(Signal::HUP)?;
    let mut suspend = listen(Signal::TSTP)?;
    let report_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        restore_terminal();
        report_panic(panic);
    }));
    let _restore = RestoreOnDrop;
    while !(is_in_foreground() && is_q_pressed()?) {
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            _ = interrupt.recv() => break,
            _ = terminate.recv() => break,
            _ = quit.recv() => break,
            _ = hang_up.recv() => break,
            _ = suspend.recv() => {
                restore_terminal();
                kill_process(getpid(), Signal::STOP)?;
            }
        }
    }
    Ok(())
}

/// A background job, as under `timeout`, would be stopped if it used the keyboard.
fn is_in_foreground() -> bool {
    tcgetpgrp(io::stdin()) == Ok(getpgrp())
}

fn is_q_pressed() -> io::Result<bool> {
    // Checked each time, because a shell resets the mode while the job is stopped.
    let mut mode = tcgetattr(io::stdin())?;
    if mode.local_modes.contains(LocalModes::ICANON) {
        SAVED_MODE.lock().get_or_insert_with(|| mode.clone());
        mode.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
        tcsetattr(io::stdin(), OptionalActions::Now, &mode)?;
    }
    let mut key = [0];
    while key != *b"q" && ioctl_fionread(io::stdin())? > 0 {
        read(io::stdin(), &mut key)?;
    }
    Ok(key == *b"q")
}

/// Call this before an exit that runs no destructors.
pub(crate) fn restore_terminal() {
    if let Some(mode) = SAVED_MODE.lock().take().filter(|_| is_in_foreground()) {
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &mode);
    }
}

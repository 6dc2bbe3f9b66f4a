// Command killer runs a program, and ends it with SIGKILL right after its Nth change of a folder:
//
//	killer -folder storage -after 3 program arguments…
//
// It stops each thread at each system call, and looks at the folder. So it sees every state that a crash can leave, and
// the program needs no hooks. strace cannot do this: it counts each kind of call and each thread separately.
//
// It passes SIGTERM on, and exits like a shell: with the program's exit code, or with 128 plus its signal.
package main

import (
	"flag"
	"fmt"
	"io/fs"
	"log"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
)

const (
	// PTRACE_O_EXITKILL, which the package syscall lacks.
	exitKill = 0x100000
	// The signal of a stop at a system call, with PTRACE_O_TRACESYSGOOD.
	atSystemCall = syscall.SIGTRAP | 0x80
)

func main() {
	folder := flag.String("folder", ".", "the folder to watch")
	after := flag.Int("after", 1, "the number of the last change")
	flag.Parse()

	// Only the thread that has started the program may trace it.
	runtime.LockOSThread()
	state := describe(*folder)
	pid := start(flag.Args())
	for changes := 0; ; {
		var status syscall.WaitStatus
		thread, err := syscall.Wait4(-1, &status, syscall.WALL, nil)
		check(err)
		switch {
		case thread == pid && status.Exited():
			os.Exit(status.ExitStatus())
		case thread == pid && status.Signaled():
			os.Exit(128 + int(status.Signal()))
		case !status.Stopped():
			continue
		}

		passedOn := status.StopSignal()
		switch passedOn {
		case atSystemCall:
			passedOn = 0
			if now := describe(*folder); now != state {
				state = now
				if changes++; changes == *after {
					log.Printf("killing the program after change %d:\n%s", changes, state)
					check(syscall.Kill(pid, syscall.SIGKILL))
				}
			}
		case syscall.SIGTRAP, syscall.SIGSTOP:
			// These announce a new thread.
			passedOn = 0
		}
		// This fails if the thread has been killed.
		_ = syscall.PtraceSyscall(thread, int(passedOn))
	}
}

// start traces the program and its threads, but not the processes that it starts.
func start(arguments []string) int {
	terminated := make(chan os.Signal, 1)
	signal.Notify(terminated, syscall.SIGTERM)
	program := exec.Command(arguments[0], arguments[1:]...)
	program.Stdout, program.Stderr = os.Stdout, os.Stderr
	program.SysProcAttr = &syscall.SysProcAttr{Ptrace: true}
	check(program.Start())
	pid := program.Process.Pid
	go func() { _ = program.Process.Signal(<-terminated) }()

	_, err := syscall.Wait4(pid, nil, 0, nil)
	check(err)
	check(syscall.PtraceSetOptions(pid, syscall.PTRACE_O_TRACECLONE|syscall.PTRACE_O_TRACESYSGOOD|exitKill))
	check(syscall.PtraceSyscall(pid, 0))
	return pid
}

// describe returns one line for each entry. The inode shows that a file was replaced by one of the same size.
func describe(folder string) string {
	var lines strings.Builder
	_ = filepath.Walk(folder, func(path string, entry fs.FileInfo, err error) error {
		if err == nil {
			fmt.Fprintln(&lines, entry.Sys().(*syscall.Stat_t).Ino, entry.Mode(), entry.Size(), path)
		}
		return nil
	})
	return lines.String()
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

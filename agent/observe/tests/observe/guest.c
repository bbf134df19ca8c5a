// The observed program of the tests. The argument selects a scenario.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/io_uring.h>
#include <linux/netlink.h>
#include <linux/openat2.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/ptrace.h>
#include <sys/shm.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <unistd.h>

#define CHECK(condition) \
    ((condition) ? (void)0 : (fprintf(stderr, "line %d: %s: %m\n", __LINE__, #condition), exit(1)))
#define ADDRESS(address) (struct sockaddr *)&(address), sizeof(address)

// The exit code of a scenario that this machine does not support.
enum { UNSUPPORTED = 77 };

static void files(void) {
    struct stat status;
    char buffer[1024];
    CHECK(mkdir("d", 0777) == 0);
    int directory = open("d", O_RDONLY | O_DIRECTORY);
    int file = openat(directory, "f", O_WRONLY | O_CREAT | O_EXCL, 0666);
    CHECK(fstat(file, &status) == 0 && fchmod(file, 0600) == 0 && futimens(file, NULL) == 0);
    CHECK(open("d/f", O_RDONLY) > 0 && open("d/f", O_RDWR) > 0);
    CHECK(open("d/f", O_WRONLY | O_TRUNC) > 0 && truncate("d/f", 1) == 0);
    CHECK(symlink("d", "s") == 0 && readlink("s", buffer, sizeof buffer) == 1);
    CHECK(lstat("s", &status) == 0 && lstat("s/", &status) == 0);
    CHECK(access("missing", F_OK) < 0);
    CHECK(syscall(SYS_getdents64, directory, buffer, sizeof buffer) > 0);
    CHECK(linkat(directory, "f", AT_FDCWD, "g", AT_SYMLINK_FOLLOW) == 0);
    CHECK(renameat2(AT_FDCWD, "g", AT_FDCWD, "s", RENAME_EXCHANGE) == 0);
    struct open_how how = {.flags = O_RDONLY | O_NOFOLLOW};
    CHECK(syscall(SYS_openat2, directory, "f", &how, sizeof how) > 0);
    CHECK(chdir("d") == 0 && unlink("f") == 0 && fchmod(file, 0644) == 0);
    CHECK(mkdir("x (deleted)", 0777) == 0 && chdir("x (deleted)") == 0 && access("y", F_OK) < 0);
}

static void unusual_arguments(void) {
    char *pages = mmap(NULL, 3 << 16, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    char *end = pages + (2 << 16);
    CHECK(munmap(end, 1 << 16) == 0);
    CHECK(syscall(SYS_faccessat, AT_FDCWD, NULL, F_OK) < 0 && errno == EFAULT);
    CHECK(access(end, F_OK) < 0 && errno == EFAULT);
    CHECK(access("", F_OK) < 0 && errno == ENOENT);
    CHECK(faccessat(999, "x", F_OK, 0) < 0 && errno == EBADF);
    CHECK(access(memset(pages, 'a', 5000), F_OK) < 0 && errno == ENAMETOOLONG);
    CHECK(access(strcpy(end - 5, "edge"), F_OK) < 0);
    CHECK(access(memset(pages + (1 << 16) - 10, 'b', 1000), F_OK) < 0);
}

static struct sockaddr_in bind_loopback(int socket) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK)}};
    socklen_t length = sizeof address;
    CHECK(bind(socket, ADDRESS(address)) == 0);
    CHECK(getsockname(socket, (struct sockaddr *)&address, &length) == 0);
    return address;
}

static void sockets(void) {
    int tcp = socket(AF_INET, SOCK_STREAM, 0), udp = socket(AF_INET, SOCK_DGRAM, 0);
    struct sockaddr_in address = bind_loopback(tcp);
    CHECK(listen(tcp, 1) == 0 && connect(socket(AF_INET, SOCK_STREAM, 0), ADDRESS(address)) == 0);
    address = bind_loopback(udp);
    CHECK(sendto(udp, "", 0, 0, ADDRESS(address)) == 0);
    struct mmsghdr message = {.msg_hdr = {.msg_name = &address, .msg_namelen = sizeof address}};
    CHECK(sendmmsg(udp, (struct mmsghdr[]){message, message}, 2, 0) == 2);
    int local = socket(AF_UNIX, SOCK_DGRAM, 0);
    struct sockaddr_un path = {AF_UNIX, "socket"};
    CHECK(bind(local, ADDRESS(path)) == 0 && connect(local, ADDRESS(path)) == 0);
    CHECK(send(local, "", 0, 0) == 0 && sendmsg(local, &(struct msghdr){0}, 0) == 0);
    struct sockaddr_nl kernel = {.nl_family = AF_NETLINK};
    CHECK(bind(socket(AF_NETLINK, SOCK_RAW, NETLINK_ROUTE), ADDRESS(kernel)) == 0);
    CHECK(shmctl(shmget(IPC_PRIVATE, 1, 0600), IPC_RMID, NULL) == 0 && kill(getpid(), 0) == 0);
}

static volatile sig_atomic_t ticks;

static void tick(int) { ticks = ticks + 1; }

// Starts a 1 kHz timer whose handler does not restart system calls.
static void start_timer(void) {
    CHECK(sigaction(SIGALRM, &(struct sigaction){.sa_handler = tick}, NULL) == 0);
    CHECK(setitimer(ITIMER_REAL, &(struct itimerval){{0, 1000}, {0, 1000}}, NULL) == 0);
}

static void *call_repeatedly(void *) {
    int udp = socket(AF_INET, SOCK_DGRAM, 0);
    struct sockaddr_in address = bind_loopback(udp);
    while (ticks < 300) {
        struct stat status;
        CHECK(stat("/", &status) == 0 && close(open("/dev/null", O_RDONLY)) == 0);
        CHECK(sendto(udp, "", 0, 0, ADDRESS(address)) == 0);
        int client = socket(AF_INET, SOCK_DGRAM, 0);
        CHECK(connect(client, ADDRESS(address)) == 0 && close(client) == 0);
    }
    return NULL;
}

static void timer(void) {
    pthread_t thread;
    start_timer();
    CHECK(pthread_create(&thread, NULL, call_repeatedly, NULL) == 0);
    call_repeatedly(NULL);
    CHECK(pthread_join(thread, NULL) == 0);
}

static void blocking(void) {
    int server = socket(AF_UNIX, SOCK_STREAM, 0), pair[2];
    struct sockaddr_un path = {AF_UNIX, "socket"};
    CHECK(mkfifo("fifo", 0666) == 0 && socketpair(AF_UNIX, SOCK_STREAM, 0, pair) == 0);
    CHECK(bind(server, ADDRESS(path)) == 0 && listen(server, 0) == 0);
    start_timer();
    CHECK(open("fifo", O_RDONLY) < 0 && errno == EINTR);
    while (connect(socket(AF_UNIX, SOCK_STREAM, 0), ADDRESS(path)) == 0) {}
    CHECK(errno == EINTR);
    struct msghdr message = {.msg_iov = &(struct iovec){&path, sizeof path}, .msg_iovlen = 1};
    while (sendmsg(pair[0], &message, 0) > 0) {}
    CHECK(errno == EINTR);
}

// Waits until a process is in one of the given states.
static void await_state(pid_t process, const char *states) {
    char path[32], state = '?';
    sprintf(path, "/proc/%d/stat", process);
    while (!strchr(states, state)) {
        FILE *file = fopen(path, "r");
        CHECK(file && fscanf(file, "%*d %*s %c", &state) == 1 && fclose(file) == 0);
    }
}

static void ignored_signal(void) {
    int poller = epoll_create1(0), ends[2], status;
    struct epoll_event event = {.events = EPOLLIN};
    CHECK(pipe(ends) == 0 && epoll_ctl(poller, EPOLL_CTL_ADD, ends[0], &event) == 0);
    pid_t child = fork();
    if (child == 0) _exit(epoll_wait(poller, &event, 1, -1) != 1);
    await_state(child, "S");
    CHECK(kill(child, SIGWINCH) == 0);
    await_state(child, "SZ");
    CHECK(write(ends[1], "", 1) == 1 && wait(&status) == child && status == 0);
}

static void job_control(void) {
    int status;
    pid_t child = fork();
    while (child == 0) access("/", F_OK);
    CHECK(kill(child, SIGSTOP) == 0 && waitpid(child, &status, WUNTRACED) && WIFSTOPPED(status));
    await_state(child, "tT");
    CHECK(kill(child, SIGCONT) == 0 && waitpid(child, &status, WCONTINUED) && WIFCONTINUED(status));
    CHECK(kill(child, SIGRTMIN) == 0 && wait(&status) == child && WTERMSIG(status) == SIGRTMIN);
}

static void debugger(void) {
    int status;
    pid_t child = fork();
    if (child == 0) _exit(ptrace(PTRACE_TRACEME, 0, 0, 0) != 0 || access("traced", F_OK) == 0);
    CHECK(wait(&status) == child && status == 0);
    child = fork();
    while (child == 0) access("/dev/null/polled", F_OK);
    CHECK(ptrace(PTRACE_ATTACH, child, 0, 0) == 0 && wait(&status) == child && WIFSTOPPED(status));
    CHECK(kill(child, SIGKILL) == 0 && wait(&status) == child);
    // Signals still do not interrupt the calls of the step's other processes.
    timer();
}

static void submit(int operation) {
    struct io_uring_params parameters = {0};
    int ring = syscall(SYS_io_uring_setup, 4, &parameters), access = PROT_READ | PROT_WRITE;
    if (ring < 0) exit(UNSUPPORTED);
    char *queue = mmap(NULL, 4096, access, MAP_SHARED, ring, IORING_OFF_SQ_RING);
    struct io_uring_sqe *entries = mmap(NULL, 4096, access, MAP_SHARED, ring, IORING_OFF_SQES);
    entries[0].opcode = operation;
    *(unsigned *)(queue + parameters.sq_off.tail) = 1;
    CHECK(syscall(SYS_io_uring_enter, ring, 1, 0, 0, NULL, 0) == 1);
}

// Runs a command below a seccomp listener, so that the command cannot install another one.
static void below_listener(char **command) {
    struct sock_fprog filter = {1, &(struct sock_filter)BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW)};
    CHECK(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0);
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER;
    CHECK(dup(syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &filter)) > 0);
    CHECK(execv(command[0], command) == 0);
}

int main(int, char **arguments) {
    const char *name = arguments[1];
    // The tests ignore the events before this one.
    access("/start", F_OK);
    if (!strcmp(name, "files")) files();
    else if (!strcmp(name, "unusual-arguments")) unusual_arguments();
    else if (!strcmp(name, "sockets")) sockets();
    else if (!strcmp(name, "timer")) timer();
    else if (!strcmp(name, "blocking")) blocking();
    else if (!strcmp(name, "ignored-signal")) ignored_signal();
    else if (!strcmp(name, "job-control")) job_control();
    else if (!strcmp(name, "debugger")) debugger();
    else if (!strcmp(name, "ring-epoll")) submit(IORING_OP_EPOLL_CTL);
    else if (!strcmp(name, "ring-open")) submit(IORING_OP_OPENAT);
    else if (!strcmp(name, "chroot")) CHECK(chroot("missing") < 0);
    else if (!strcmp(name, "unknown-call")) CHECK(syscall(1000) < 0 && errno == ENOSYS);
    else if (!strcmp(name, "below-listener")) below_listener(arguments + 2);
    else return 2;
}

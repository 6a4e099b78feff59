// Delays every sendmsg() of a program, through LD_PRELOAD. See tests/support/paced.
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

extern "C" ssize_t sendmsg(int socket, const msghdr* message, int flags) {
  usleep(5000);
  return syscall(SYS_sendmsg, socket, message, flags);
}

/*
 * A TCP proxy on the loopback interface that delays all data: delayProxy TARGET_PORT ONE_WAY_MICROS
 * It prints the port that it listens on, and exits with its parent. Node's timers are too coarse for such delays.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

/* Maximum number of reads in flight in one direction, and the size of one read. */
enum { CAPACITY = 256, READ_BYTES = 65536 };

static struct { long long due; ssize_t length; char data[READ_BYTES]; } queue[CAPACITY];

static long long now_nanos(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return time.tv_sec * 1000000000LL + time.tv_nsec;
}

/* Copies data until `from` ends. It keeps reading while earlier data waits, so delays do not add up. */
static void forward(int from, int to, long long delay) {
  unsigned head = 0, tail = 0;
  for (int is_open = 1; is_open || head != tail;) {
    long long wait = head == tail ? 1000000000 : queue[head % CAPACITY].due - now_nanos();
    if (wait <= 0) {
      if (send(to, queue[head % CAPACITY].data, queue[head % CAPACITY].length, MSG_NOSIGNAL) < 0) return;
      if (++head == tail) head = tail = 0;
      continue;
    }
    struct timespec timeout = {wait / 1000000000, wait % 1000000000};
    struct pollfd readable = {is_open && tail - head < CAPACITY ? from : -1, POLLIN, 0};
    if (ppoll(&readable, 1, &timeout, NULL) <= 0) continue;
    queue[tail % CAPACITY].due = now_nanos() + delay;
    queue[tail % CAPACITY].length = read(from, queue[tail % CAPACITY].data, READ_BYTES);
    if (queue[tail % CAPACITY].length > 0) tail++;
    else is_open = 0;
  }
}

static void fork_forwarder(int from, int to, long long delay) {
  if (fork() != 0) return;
  prctl(PR_SET_PDEATHSIG, SIGKILL);
  prctl(PR_SET_TIMERSLACK, 1);
  setsockopt(to, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
  forward(from, to, delay);
  shutdown(to, SHUT_RDWR);
  _exit(0);
}

int main(int count, char **arguments) {
  if (count != 3) return 2;
  prctl(PR_SET_PDEATHSIG, SIGKILL);
  signal(SIGCHLD, SIG_IGN);
  struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK)}};
  socklen_t size = sizeof address;
  int listener = socket(AF_INET, SOCK_STREAM, 0);
  if (bind(listener, (struct sockaddr *)&address, size) != 0 || listen(listener, 512) != 0) return 1;
  getsockname(listener, (struct sockaddr *)&address, &size);
  printf("%d\n", ntohs(address.sin_port));
  fflush(stdout);
  address.sin_port = htons(atoi(arguments[1]));
  long long delay = atoll(arguments[2]) * 1000;
  for (int client; (client = accept(listener, NULL, NULL)) >= 0;) {
    int server = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(server, (struct sockaddr *)&address, size) == 0) {
      fork_forwarder(client, server, delay);
      fork_forwarder(server, client, delay);
    }
    close(client);
    close(server);
  }
  return 1;
}

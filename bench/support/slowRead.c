/*
 * Delays every pread by SLOW_READ_MICROS: LD_PRELOAD=slowRead.so SLOW_READ_MICROS=1000 postgres ...
 * PostgreSQL reads each page that is not in shared_buffers with pread.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

ssize_t pread(int fd, void *buffer, size_t count, off_t offset) {
  const char *micros = getenv("SLOW_READ_MICROS");
  long wait = micros == NULL ? 0 : atol(micros);
  struct timespec time = {wait / 1000000, wait % 1000000 * 1000};
  nanosleep(&time, NULL);
  return ((ssize_t (*)(int, void *, size_t, off_t))dlsym(RTLD_NEXT, "pread"))(fd, buffer, count, offset);
}

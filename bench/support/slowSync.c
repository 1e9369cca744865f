/* Delays every fsync and fdatasync by SLOW_SYNC_MICROS: LD_PRELOAD=slowSync.so SLOW_SYNC_MICROS=5000 node ... */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <time.h>

static int delayed_sync(const char *name, int fd) {
  const char *micros = getenv("SLOW_SYNC_MICROS");
  long wait = micros == NULL ? 0 : atol(micros);
  struct timespec time = {wait / 1000000, wait % 1000000 * 1000};
  nanosleep(&time, NULL);
  return ((int (*)(int))dlsym(RTLD_NEXT, name))(fd);
}

int fsync(int fd) { return delayed_sync("fsync", fd); }
int fdatasync(int fd) { return delayed_sync("fdatasync", fd); }

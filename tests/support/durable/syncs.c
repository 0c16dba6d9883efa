/* With LD_PRELOAD, this passes the syncs of C libraries to forgetful_disk.py. */

int (*dwcp_on_sync)(int);

int fsync(int fd) { return dwcp_on_sync ? dwcp_on_sync(fd) : 0; }

int fdatasync(int fd) { return fsync(fd); }

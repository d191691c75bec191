// Preloaded into every process below a command or a rank. In a Python interpreter, it puts a folder of zrun's
// in front of PYTHONPATH, whatever a shell script has assigned to that. In any other program it does nothing.
//
// The folder's name is compiled in, as the bytes SITE. The library is linked without a C library, so that it also loads
// under another one, and needs no headers. With NEEDS_COMMAND, it acts only below a command.

extern char *getenv(const char *);
extern int setenv(const char *, const char *, int);
extern unsigned long strlen(const char *);
extern int strncmp(const char *, const char *, unsigned long);
extern int snprintf(char *, unsigned long, const char *, ...);
extern int Py_IsInitialized(void) __attribute__((weak));

static const char folder[] = {SITE, 0};

__attribute__((constructor)) static void keep_path(void) {
  if (!Py_IsInitialized || Py_IsInitialized()) return;
  if (NEEDS_COMMAND && !getenv("ZRUN_COMMAND_DIR") && !getenv("ZRUN_INPUTS") && !getenv("ZRUN_ONLY_INPUTS")) return;
  const char *path = getenv("PYTHONPATH");
  if (!path || !*path) {
    setenv("PYTHONPATH", folder, 1);
    return;
  }
  unsigned long length = strlen(folder);
  if (strncmp(path, folder, length) == 0 && (path[length] == ':' || !path[length])) return;
  char joined[length + strlen(path) + 2];
  snprintf(joined, sizeof joined, "%s:%s", folder, path);
  setenv("PYTHONPATH", joined, 1);
}

// A module for test_modules.py. Its arguments are a sequence of operations.
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

static FILE *open_or_exit(const char *path, const char *mode) {
    FILE *file = fopen(path, mode);
    if (!file) {
        perror(path);
        exit(1);
    }
    return file;
}

static void copy(const char *from, const char *to, const char *mode) {
    FILE *in = open_or_exit(from, "r"), *out = open_or_exit(to, mode);
    for (int c; (c = fgetc(in)) != EOF;) fputc(c, out);
    fclose(out);
}

int main(int argc, char **argv) {
    for (int i = 1; i < argc; i++) {
        if (!strcmp(argv[i], "copy")) copy(argv[i + 1], argv[i + 2], "w");
        if (!strcmp(argv[i], "append")) copy(argv[i + 1], argv[i + 2], "a");
        if (!strcmp(argv[i], "remove")) remove(argv[i + 1]);
        if (!strcmp(argv[i], "result")) fputs("42\n", open_or_exit("result.txt", "w"));
        if (!strcmp(argv[i], "time")) printf("%lld\n", (long long)time(NULL));
    }
}

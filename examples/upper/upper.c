// upper IN OUT: copies a file in upper case.
#include <ctype.h>
#include <stdio.h>

int main(int argc, char **argv) {
    if (argc != 3) return 2;
    FILE *in = fopen(argv[1], "r");
    FILE *out = in ? fopen(argv[2], "w") : NULL;
    if (!out) {
        perror(argv[in ? 2 : 1]);
        return 1;
    }
    for (int c; (c = fgetc(in)) != EOF;) fputc(toupper(c), out);
    return fclose(out) != 0;
}

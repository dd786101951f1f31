/* A BearSSL client with a receive buffer of 2 KiB, as in a modem or a microcontroller.
 *
 * Usage: small_tls DESCRIPTOR COUNT
 *
 * DESCRIPTOR is a connected socket. The input is the server's public P-256 key, followed by the
 * bytes to send. The output is the first COUNT bytes of the answer. The exit code is BearSSL's
 * error code, such as 6 for a record that does not fit into the buffer.
 */
#include <bearssl.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static int receive(void *descriptor, unsigned char *data, size_t size) {
    ssize_t count = read(*(int *)descriptor, data, size);
    return count > 0 ? count : -1;
}

static int transmit(void *descriptor, const unsigned char *data, size_t size) {
    return write(*(int *)descriptor, data, size);
}

int main(int argc, char **argv) {
    unsigned char point[65], incoming[2048], outgoing[2048], data[512];
    if (argc != 3 || fread(point, sizeof point, 1, stdin) != 1) return 255;
    int descriptor = atoi(argv[1]);

    br_ssl_client_context client;
    br_x509_minimal_context unused;
    br_x509_knownkey_context pinned;
    br_ec_public_key key = {BR_EC_secp256r1, point, sizeof point};
    br_ssl_client_init_full(&client, &unused, NULL, 0);
    br_x509_knownkey_init_ec(&pinned, &key, BR_KEYTYPE_SIGN);
    br_ssl_engine_set_x509(&client.eng, &pinned.vtable);
    br_ssl_engine_set_buffers_bidi(&client.eng, incoming, sizeof incoming, outgoing, sizeof outgoing);
    /* Do not ask for small records (RFC 6066), because not every device can. */
    client.eng.log_max_frag_len = 14;
    br_ssl_client_reset(&client, NULL, 0);

    br_sslio_context stream;
    br_sslio_init(&stream, &client.eng, receive, &descriptor, transmit, &descriptor);
    br_sslio_write_all(&stream, data, fread(data, 1, sizeof data, stdin));
    br_sslio_flush(&stream);
    for (int left = atoi(argv[2]); left > 0 && br_sslio_read(&stream, data, 1) == 1; left--) {
        putchar(data[0]);
    }
    return br_ssl_engine_last_error(&client.eng);
}

// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file reads the server name from a TLS ClientHello (RFC 8446, 4.1.2, and RFC 6066, 3), and finds its listener.
 *
 * The parser is a state machine, because the hello may be cut into segments and TLS records at any byte. Each step
 * skips what is of no interest and reads one field, so a usual hello takes one step for each extension before the name,
 * and one for each character. The parser stops at the end of the name, or as soon as the bytes rule a name out.
 *
 * A name consists of labels of letters, digits, hyphens and underscores, with an optional dot at its end. Anything else
 * counts as no name. So a name with a zero byte or an asterisk matches nothing, and every stored name is plain text.
 */

#define TLS_HANDSHAKE 22
#define TLS_MAJOR_VERSION 3
#define TLS_RECORD_HEADER 5
#define TLS_RECORD_MAX 16384
#define CLIENT_HELLO 1
#define VERSION_AND_RANDOM 34
#define SERVER_NAME_EXTENSION 0

/*
 * Two nested loops of this length run the steps. The most steps are needed by empty extensions in records of six bytes,
 * where 11 bytes take 3 steps.
 */
#define PARSER_LOOP 70
_Static_assert(PARSER_LOOP *PARSER_LOOP > HELLO_LIMIT * 3 / 11 + SERVER_NAME_MAX + 16, "every hello must be read");

enum hello_field {
    MESSAGE_TYPE,
    MESSAGE_LENGTH,
    SESSION_ID_LENGTH,
    CIPHER_SUITES_LENGTH,
    COMPRESSION_LENGTH,
    EXTENSIONS_LENGTH,
    EXTENSION_HEADER, /* This has the type and the length. */
    NAME_HEADER,      /* This has the length of the list, the type of its first name, and the length of that name. */
    NAME_CHARACTER,
};

enum parser_status { PARSER_CONTINUES, PARSER_WAITS, PARSER_HAS_NAME, PARSER_HAS_NO_NAME };

/* Make the parser skip some bytes and then read a field. Both must fit into the enclosing structure. */
static __always_inline enum parser_status expect_field(struct hello_reader *reader, __u32 skip, enum hello_field field,
                                                       __u32 size) {
    if (skip + size > reader->left)
        return PARSER_HAS_NO_NAME;
    reader->left -= skip + size;
    reader->skip = skip;
    reader->field = field;
    reader->missing = size;
    reader->value = 0;
    return PARSER_CONTINUES;
}

/* Enter a structure of this length, which must fit into the enclosing one, and expect its first field. */
static __always_inline enum parser_status enter_structure(struct hello_reader *reader, __u32 length,
                                                          enum hello_field field, __u32 size) {
    if (length > reader->left)
        return PARSER_HAS_NO_NAME;
    reader->left = length;
    return expect_field(reader, 0, field, size);
}

/* Remove the previous connection's name, which would make equal names differ as keys of `unknown_names`. */
static __always_inline void clear_name(struct hello *hello) {
    _Static_assert(__builtin_offsetof(struct hello, name) % 8 == 0, "it is cleared in whole words");
#pragma unroll
    for (int i = 0; i < (sizeof(hello->name) + sizeof(hello->name_padding)) / 8; i++)
        ((volatile __u64 *)&hello->name)[i] = 0;
}

/* Store the character that has just been read. `left` counts those after it, which is its index in a reversed name. */
static __always_inline enum parser_status take_character(struct hello *hello, __u8 character) {
    __u8 *stored = hello->name.reversed + (__u8)hello->reader.left;

    if ((__u8)((character | 0x20) - 'a') < 26)
        character |= 0x20;
    else if (character == '.' ? stored[1] == '.' : (__u8)(character - '0') > 9 && character != '-' && character != '_')
        return PARSER_HAS_NO_NAME;
    *stored = character;
    return hello->reader.left ? expect_field(&hello->reader, 0, NAME_CHARACTER, 1) : PARSER_HAS_NAME;
}

/* Act on the field that has just been completed. */
static __always_inline enum parser_status take_field(struct hello *hello) {
    struct hello_reader *reader = &hello->reader;
    __u64 value = reader->value;
    __u32 length = value & 0xffff;

    switch (reader->field) {
    case NAME_CHARACTER:
        return take_character(hello, value);
    case EXTENSION_HEADER:
        return value >> 16 == SERVER_NAME_EXTENSION ? enter_structure(reader, length, NAME_HEADER, 5)
                                                    : expect_field(reader, length, EXTENSION_HEADER, 4);
    case MESSAGE_TYPE:
        reader->left = 3;
        return value == CLIENT_HELLO ? expect_field(reader, 0, MESSAGE_LENGTH, 3) : PARSER_HAS_NO_NAME;
    case MESSAGE_LENGTH:
        reader->left = value;
        return expect_field(reader, VERSION_AND_RANDOM, SESSION_ID_LENGTH, 1);
    case SESSION_ID_LENGTH:
        return expect_field(reader, length, CIPHER_SUITES_LENGTH, 2);
    case CIPHER_SUITES_LENGTH:
        return expect_field(reader, length, COMPRESSION_LENGTH, 1);
    case COMPRESSION_LENGTH:
        return expect_field(reader, length, EXTENSIONS_LENGTH, 2);
    case EXTENSIONS_LENGTH:
        return enter_structure(reader, length, EXTENSION_HEADER, 4);
    default: /* The list must consist of exactly one name, of type 0. */
        if (length != reader->left || value >> 16 != (length + 3) << 8 || length > SERVER_NAME_MAX + 1)
            return PARSER_HAS_NO_NAME;
        clear_name(hello);
        hello->name.bits = length;                /* look_up_name() turns this into the prefix length. */
        hello->name.reversed[(__u8)length] = '.'; /* This makes a leading dot look like any other empty label. */
        return expect_field(reader, 0, NAME_CHARACTER, 1);
    }
}

/* Return the 8 bytes at an offset of the buffer as a big-endian number. The caller discards those beyond `have`. */
static __always_inline __u64 hello_word(const struct hello *hello, __u32 at) {
    return bpf_ntohll(*(const __u64 *)(hello->bytes + at % HELLO_LIMIT));
}

static __always_inline __u32 smaller(__u32 a, __u32 b) {
    return a < b ? a : b;
}

/* Read as much of the current field as one record has, act on it if it is whole, and return an enum parser_status. */
long step_hello(struct hello *hello) {
    if (!hello)
        return PARSER_HAS_NO_NAME;

    struct hello_reader *reader = &hello->reader;

    if (!reader->record_left) {
        int available = hello->have - reader->at;
        __u64 header = hello_word(hello, reader->at);
        __u32 length = header >> 24 & 0xffff;

        if ((available > 0 && header >> 56 != TLS_HANDSHAKE) ||
            (available > 1 && (__u8)(header >> 48) != TLS_MAJOR_VERSION))
            return PARSER_HAS_NO_NAME;
        if (available < TLS_RECORD_HEADER)
            return PARSER_WAITS;
        if (!length || length > TLS_RECORD_MAX)
            return PARSER_HAS_NO_NAME;
        reader->at += TLS_RECORD_HEADER;
        reader->record_left = length;
    }

    /* Skipped bytes need not have arrived, so `at` may pass `have`. */
    __u32 skipped = smaller(reader->skip, reader->record_left);

    reader->skip -= skipped;
    reader->at += skipped;
    reader->record_left -= skipped;
    if (!reader->record_left)
        return PARSER_CONTINUES;
    if (reader->at >= hello->have)
        return PARSER_WAITS;

    __u32 size = smaller(smaller(reader->missing, reader->record_left), hello->have - reader->at);

    reader->value = reader->value << 8 * size | hello_word(hello, reader->at) >> (64 - 8 * size);
    reader->missing -= size;
    reader->at += size;
    reader->record_left -= size;
    return reader->missing ? PARSER_CONTINUES : take_field(hello);
}

/* Run the inner loop of the parser, and return an enum parser_status. */
long run_hello_steps(struct hello *hello) {
    long status = PARSER_CONTINUES;

    for (int i = 0; hello && i < PARSER_LOOP && status == PARSER_CONTINUES; i++)
        status = CALL(step_hello, hello);
    return status;
}

/* Count a connection that is about to be reset because no service has its name. */
static __always_inline void count_unknown_name(struct server_name *name) {
    __u64 *count = unknown_names.lookup(name), first = 1;

    if (count)
        __sync_fetch_and_add(count, 1);
    else
        unknown_names.update(name, &first);
}

/*
 * Find the listener for the name that has been read, and return an enum hello_outcome. This takes a ticket, because
 * Linux 6.1 accepts no key that lies in a global function's values.
 */
long look_up_name(__u32 *ticket) {
    struct hello *hello = ticket ? hello_entry(*ticket) : NULL;

    if (!hello)
        return HELLO_UNMATCHED;

    __u8 *reversed = hello->name.reversed, length = hello->name.bits;

    if (reversed[0] == '.') { /* A trailing dot is ignored. */
#pragma unroll
        for (int i = 0; i < SERVER_NAME_MAX; i += 8)
            *(volatile __u64 *)(reversed + i) = *(volatile __u64 *)(reversed + i + 1);
        length--;
    }
    if (length > SERVER_NAME_MAX)
        return HELLO_UNMATCHED;
    reversed[length] = 0;
    hello->name_length = length;
    hello->name.listener = hello->listener;
    hello->name.bits = 8 * (sizeof(hello->name.listener) + length + 1);

    __u32 *listener = server_names.lookup(&hello->name);

    if (!listener) {
        if (listener_at(hello->listener)->rest == NO_LISTENER)
            count_unknown_name(&hello->name);
        return HELLO_UNMATCHED;
    }
    hello->chosen = *listener;
    return HELLO_MATCHED;
}

/* Read the bytes that a locked entry has gained, and return its outcome. A final outcome never changes. */
long read_hello(__u32 *ticket) {
    struct hello *hello = ticket ? hello_entry(*ticket) : NULL;

    if (!hello)
        return HELLO_UNMATCHED;
    if (hello->outcome != HELLO_INCOMPLETE)
        return hello->outcome;
    if (!hello->reader.at)
        hello->reader.missing = 1; /* The first field is MESSAGE_TYPE. */

    long status = PARSER_CONTINUES;

    for (int i = 0; i < PARSER_LOOP && status == PARSER_CONTINUES; i++)
        status = CALL(run_hello_steps, hello);
    if (status == PARSER_HAS_NAME)
        hello->outcome = CALL(look_up_name, ticket);
    else if (status != PARSER_WAITS || hello->fin || hello->have == HELLO_LIMIT)
        hello->outcome = HELLO_UNMATCHED;
    return hello->outcome;
}

/* Conv2d + ReLU + 2x2 max pooling on contiguous float32 tensors, for `conv_pool.py`.
 *
 * The forward pass is vectorized over filters, and stores only each pooling window's maximum and
 * its position. The backward pass visits only those positions, and is vectorized within a filter.
 *
 * The outputs of a window share products. Along one axis, for each pair of weights,
 *
 *     y0 = x0 w0 + x1 w1 = x1 (w0 + w1) + (x0 - x1) w0
 *     y1 = x1 w0 + x2 w1 = x1 (w0 + w1) - (x1 - x2) w1
 *
 * so there are three sums: one for y0 only, one for both, and one for y1 only. Two axes make nine
 * sums, with 64 products instead of 100 for a 5x5 filter. Unlike in larger Winograd transforms,
 * an output depends only on its own inputs, and outputs in a constant region stay exactly equal.
 *
 * This file includes itself to compile the second half once for each vector width.
 */
#ifndef LANES
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#define FOR(i, n) for (Py_ssize_t i = 0; i < (n); i++)
#define UNROLLED(i, n) _Pragma("GCC unroll 16") for (int i = 0; i < (n); i++)
#define INLINE static inline __attribute__((always_inline))
/* Keeps the compiler from replacing one base address with a separate sum for each access. */
#define IN_REGISTER(pointer) __asm__("" : "+r"(pointer))
#define CEIL(a, b) (((a) + (b) - 1) / (b))
#define LEAST(a, b) ((a) < (b) ? (a) : (b))
#define JOIN(a, b) a##b
#define SUFFIXED(a, b) JOIN(a, b)
#define NAME(name) SUFFIXED(name, LANES)

enum {
    INACTIVE = 4, /* The position of the maximum in a window that ReLU sets to zero. */
    PART = 10,    /* Vectors of a filter that the backward pass sums in registers. */
    TILE = 10,    /* Vectors that the forward pass sums in registers. */
    CHUNK = 8,    /* Channels that the forward pass reads at a time, to stay in the cache. */
    BUFFERS = 12,
};

/* The kernels compute one of the convolution's groups, with its own channels and filters. */
typedef struct {
    Py_ssize_t groups, batch, channels, height, width, filters, kernel_h, kernel_w, pad_h, pad_w;
    const float *x, *weight;
    float *bias, *y;    /* In the backward pass, their gradients. `bias` may be NULL. */
    uint8_t *positions; /* Shaped like y. May be NULL in the forward pass. */
    float *dx, *dw;     /* May be NULL. */

    /* One image at a time is copied to a padded buffer (blocks, rows, columns, depth), in which a
     * block has `depth` channels. `row`, `block` and `image` are sizes in that buffer. */
    Py_ssize_t depth, row, block, image;
    Py_ssize_t pooled_w, windows, taps; /* Per row, per channel, and weights per filter. */
    void *buffers[BUFFERS];
    int allocated, out_of_memory;
} Call;

/* One term of a sparse sum: `scale` times the values at `offset`. */
typedef struct {
    int32_t offset;
    float scale;
} Term;

/* List i has `counts[i]` terms, and their sum is added to the values at `targets[i]`. */
typedef struct {
    Py_ssize_t count, capacity;
    Term *terms;
    int32_t *counts, *targets;
} Lists;

/* Return zeroed memory, aligned to a cache line, that lasts until the end of the call. */
static void *scratch(Call *c, size_t count, size_t size) {
    char *memory = c->buffers[c->allocated++] = calloc(count * size + 64, 1);
    c->out_of_memory |= !memory;
    return memory ? memory + (-(uintptr_t)memory & 63) : NULL;
}

/* Whether all magnitudes are below 2^48, so that sums of products cannot overflow. */
INLINE int all_moderate(const float *values, Py_ssize_t count) {
    uint32_t carry = 0;
    FOR(i, count) {
        uint32_t bits;
        memcpy(&bits, values + i, 4);
        carry |= (bits & 0x7f800000) + ((256 - 127 - 48) << 23);
    }
    return !(carry >> 31);
}

/* Along one axis, a product of the input at `at`, or its difference from the next, and `signs`
 * times a pair of weights. */
typedef struct {
    int at, is_difference, signs[2];
} Product;

/* The last weight of an odd kernel has no partner, so it is not part of the shared sum. */
INLINE Py_ssize_t count_products(int sum, Py_ssize_t kernel) { return (kernel + (sum != 1)) / 2; }

/* Describe one pair's product in `sum`, which is 0 for y0 only, 1 for both and 2 for y1 only. */
INLINE Product product(int sum, int pair, Py_ssize_t kernel) {
    if (2 * pair + 1 == kernel) return (Product){2 * pair + sum / 2, 0, {1, 0}};
    return (Product){2 * pair + (sum > 0), sum != 1, {sum < 2, sum == 2 ? -1 : sum}};
}

/* Copy a channel (height, width) to its place in the padded buffer, or back. */
INLINE void copy_channel(const Call *c, float *restrict channel, float *restrict padded, int back) {
    const Py_ssize_t depth = c->depth, height = c->pad_w ? c->height : 1;
    const Py_ssize_t width = c->pad_w ? c->width : c->height * c->width; /* One long row. */
    padded += c->pad_h * c->row + c->pad_w * depth;
    FOR(i, height) {
        if (back) _Pragma("GCC unroll 4") FOR(j, width) channel[j] = padded[j * depth];
        else if (depth == 1) memcpy(padded, channel, width * 4);
        else _Pragma("GCC unroll 4") FOR(j, width) padded[j * depth] = channel[j];
        channel += width, padded += c->row;
    }
}

INLINE void copy_image(const Call *c, float *image, float *padded, int back) {
    const Py_ssize_t area = c->height * c->width;
    FOR(k, c->channels)
        copy_channel(c, image + k * area, padded + k / c->depth * c->block + k % c->depth, back);
}

INLINE void subtract_shifted(float *restrict out, const float *restrict x, Py_ssize_t shift,
                             Py_ssize_t count) {
    FOR(i, count - shift) out[i] = x[i] - x[i + shift];
}

/* Choose the layout of the padded buffer. Return the offset of each window's first input. */
static int32_t *lay_out(Call *c, Py_ssize_t depth) {
    c->depth = depth;
    c->row = (c->width + 2 * c->pad_w) * depth;
    c->block = (c->height + 2 * c->pad_h) * c->row;
    if (c->block % 256 == 0) c->block += 80; /* Otherwise all blocks share a few cache sets. */
    c->image = CEIL(c->channels, depth) * c->block;
    int32_t *corners = scratch(c, c->windows + TILE, 4); /* The last tile may be incomplete. */
    if (corners)
        FOR(p, c->windows) corners[p] = 2 * (p / c->pooled_w * c->row + p % c->pooled_w * depth);
    return corners;
}

#define LANES 4
#define TARGET
#include "_conv_pool.c"
#if defined(__x86_64__)
#define LANES 8
#define TARGET __attribute__((target("avx2,fma")))
#include "_conv_pool.c"
#define LANES 16
#ifdef EMULATE_AVX512 /* For tests on other processors. */
#define TARGET __attribute__((target("avx2,fma")))
#else
#define TARGET __attribute__((target("avx512f,fma")))
#endif
#include "_conv_pool.c"
#endif

static int max_lanes(void) {
#if defined(__x86_64__)
    if (__builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma")) {
#ifdef EMULATE_AVX512
        return 16;
#endif
        return __builtin_cpu_supports("avx512f") ? 16 : 8;
    }
#endif
    return 4;
}

/* Return the address of element `index` of an array, or NULL if there is no array. */
static void *element(unsigned long long array, Py_ssize_t index, size_t size) {
    return array ? (char *)(uintptr_t)array + index * size : NULL;
}

/* Parse the arguments (see `_conv_pool.pyi`), choose a vector width, and run each group. */
static PyObject *run(PyObject *arguments, int is_backward) {
    Call c = {0};
    int lanes, done = 1;
    unsigned long long x, weight, bias, y, positions, dx = 0, dw = 0;
    if (!PyArg_ParseTuple(arguments, "i(nnnnnnnnnn)KKKKK|KK", &lanes, &c.batch, &c.channels,
                          &c.height, &c.width, &c.filters, &c.kernel_h, &c.kernel_w, &c.pad_h,
                          &c.pad_w, &c.groups, &x, &weight, &bias, &y, &positions, &dx, &dw))
        return NULL;
    if (lanes > max_lanes()) return PyErr_Format(PyExc_ValueError, "%d lanes are too many", lanes);
    c.channels /= c.groups, c.filters /= c.groups;
    c.pooled_w = (c.width + 2 * c.pad_w - c.kernel_w + 1) / 2;
    c.windows = (c.height + 2 * c.pad_h - c.kernel_h + 1) / 2 * c.pooled_w;
    c.taps = c.kernel_h * c.kernel_w * c.channels;

    int (*kernel)(Call *) = is_backward ? backward4 : forward4;
#if defined(__x86_64__)
    if (lanes >= 8) kernel = is_backward ? backward8 : forward8;
    if (lanes == 16 && (is_backward ? c.channels : c.filters) > 8)
        kernel = is_backward ? backward16 : forward16;
#endif
    Py_BEGIN_ALLOW_THREADS
    for (Py_ssize_t g = 0; g < c.groups && done; g++) {
        const Py_ssize_t input = g * c.channels * c.height * c.width, filter = g * c.filters;
        c.x = element(x, input, 4), c.dx = element(dx, input, 4);
        c.weight = element(weight, filter * c.taps, 4), c.dw = element(dw, filter * c.taps, 4);
        c.bias = element(bias, filter, 4), c.y = element(y, filter * c.windows, 4);
        c.positions = element(positions, filter * c.windows, 1);
        done = kernel(&c);
        while (c.allocated) free(c.buffers[--c.allocated]);
    }
    Py_END_ALLOW_THREADS
    return c.out_of_memory ? PyErr_NoMemory() : PyBool_FromLong(done);
}

static PyObject *forward(PyObject *self, PyObject *arguments) { return run(arguments, 0); }
static PyObject *backward(PyObject *self, PyObject *arguments) { return run(arguments, 1); }

static PyMethodDef functions[] = {
    {"forward", forward, METH_VARARGS, NULL},
    {"backward", backward, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, "_conv_pool", NULL, -1, functions};

PyMODINIT_FUNC PyInit__conv_pool(void) {
    PyObject *module = PyModule_Create(&definition);
    if (module && PyModule_AddIntConstant(module, "LANES", max_lanes()) < 0) Py_CLEAR(module);
    return module;
}

#else /* The kernels, for vectors of LANES floats. */

#define Floats NAME(Floats)
#define Ints NAME(Ints)
typedef float Floats __attribute__((vector_size(4 * LANES), aligned(4), may_alias));
typedef int32_t Ints __attribute__((vector_size(4 * LANES), aligned(4), may_alias));

/* Add products to nine sums (9, windows, vectors), for one or two `vectors` of filters and as many
 * windows as fill a tile. Sum s takes those from `bounds[s]` to `bounds[s + 1]`. */
TARGET INLINE void NAME(add_products)(const float *planes, const int32_t *corners,
                                      const int32_t *taps, const int32_t *bounds, const Floats *w,
                                      const int vectors, Floats *restrict out) {
    const float *inputs[TILE];
    UNROLLED(i, TILE) inputs[i] = planes + corners[i / vectors];
    UNROLLED(i, TILE) if (i % vectors == 0) IN_REGISTER(inputs[i]);
    const int32_t *tap = taps + *bounds, *last = bounds + 9;
    const int is_first = *bounds == 0;
    for (w += *bounds * vectors; bounds < last; out += TILE) {
        Floats sums[TILE];
        UNROLLED(i, TILE) sums[i] = is_first ? (Floats){0} : out[i];
        for (const int32_t *end = taps + *++bounds; tap < end; tap++, w += vectors)
            UNROLLED(i, TILE) sums[i] += inputs[i - i % vectors][*tap] * w[i % vectors];
        UNROLLED(i, TILE) out[i] = sums[i];
    }
}

TARGET __attribute__((noinline)) static void NAME(add_tile)(
    const float *planes, const int32_t *corners, const int32_t *taps, const int32_t *bounds,
    const Floats *w, int vectors, Floats *out) {
    if (vectors == 2) NAME(add_products)(planes, corners, taps, bounds, w, 2, out);
    else NAME(add_products)(planes, corners, taps, bounds, w, 1, out);
}

/* Write each window's rectified maximum and its position to `out` (windows, vectors, 2). */
TARGET INLINE void NAME(pool_tile)(const Floats *sums, const Floats *bias, int vectors,
                                   Floats *out) {
    FOR(i, TILE) {
        Floats best = {0}, shared = sums[4 * TILE + i] + bias[i & (vectors - 1)];
        Ints where = (Ints){0} + INACTIVE;
        UNROLLED(q, 4) { /* Of equal values the first wins, as in PyTorch. */
            const int row = q / 2 * 6 * TILE + i, column = q % 2 * 2 * TILE;
            Floats y = shared + sums[row + TILE] + sums[3 * TILE + column + i] + sums[row + column];
            Ints larger = y > best;
            best = (Floats)((larger & (Ints)y) | (~larger & (Ints)best));
            where = (larger & q) | (~larger & where);
        }
        out[2 * i] = best, out[2 * i + 1] = (Floats)where;
    }
}

/* Combine `w` (taps, vectors) into `packed` (products, vectors), ordered by chunk and sum. Fill in
 * each product's offset in the planes, and `bounds` (chunks * 9 + 1). */
TARGET static void NAME(pack)(const Call *c, const Floats *w, int vectors, Floats *packed,
                              int32_t *taps, int32_t *bounds) {
    const Py_ssize_t height = c->kernel_h, width = c->kernel_w;
    Py_ssize_t t = 0;
    for (Py_ssize_t start = 0; start < c->channels; start += CHUNK) FOR(s, 9) {
        FOR(k, LEAST(CHUNK, c->channels - start))
        FOR(i, count_products(s / 3, height)) FOR(j, count_products(s % 3, width)) {
            const Product down = product(s / 3, i, height), across = product(s % 3, j, width);
            const Py_ssize_t plane = 2 * down.is_difference + across.is_difference;
            const Py_ssize_t tap = ((start + k) * height + 2 * i) * width + 2 * j;
            taps[t++] = (4 * k + plane) * c->block + down.at * c->row + across.at;
            FOR(v, vectors) {
                Floats sum = {0};
                UNROLLED(q, 4) {
                    const float sign = down.signs[q / 2] * across.signs[q % 2];
                    if (sign) sum += sign * w[(tap + q / 2 * width + q % 2) * vectors + v];
                }
                *packed++ = sum;
            }
        }
        *++bounds = t;
    }
}

/* Compute y for two vectors of filters at a time: pack their weights, then accumulate and pool each
 * image in tiles. Return 0, leaving the outputs undefined, unless all inputs are `all_moderate`. */
TARGET static int NAME(forward)(Call *c) {
    const Py_ssize_t area = c->height * c->width, windows = c->windows, pair = 2 * LANES;
    const Py_ssize_t chunks = CEIL(c->channels, CHUNK);
    int32_t *corners = lay_out(c, 1), *taps = scratch(c, 4 * c->taps, 4);
    int32_t *bounds = scratch(c, 9 * chunks + 1, 4);
    const Py_ssize_t block = c->block, row = c->row;
    /* Each channel of a chunk, and its differences across, down, and in both directions. */
    float *planes = scratch(c, 4 * LEAST(CHUNK, c->channels) * block, 4);
    float *w = scratch(c, (c->taps + 1) * pair, 4);
    float *pooled = scratch(c, 2 * (windows + TILE), 4 * pair);
    Floats *packed = scratch(c, 4 * c->taps, 4 * pair);
    Floats *sums = scratch(c, 9 * (TILE + (chunks > 1) * windows), 4 * pair);
    if (c->out_of_memory) return 0;

    for (Py_ssize_t first = 0; first < c->filters; first += pair) {
        const Py_ssize_t filters = LEAST(pair, c->filters - first);
        const int vectors = CEIL(filters, LANES);
        float *bias = w + c->taps * vectors * LANES;
        FOR(o, filters) {
            FOR(t, c->taps) w[t * vectors * LANES + o] = c->weight[(first + o) * c->taps + t];
            bias[o] = c->bias ? c->bias[first + o] : 0;
        }
        if (!all_moderate(w, (c->taps + 1) * vectors * LANES)) return 0;
        NAME(pack)(c, (Floats *)w, vectors, packed, taps, bounds);

        FOR(n, c->batch) {
            float *image = (float *)c->x + n * c->groups * c->channels * area;
            if (!first && !all_moderate(image, c->channels * area)) return 0;
            FOR(chunk, chunks) {
                FOR(k, LEAST(CHUNK, c->channels - chunk * CHUNK)) {
                    float *plane = planes + 4 * k * block;
                    copy_channel(c, image + (chunk * CHUNK + k) * area, plane, 0);
                    subtract_shifted(plane + block, plane, 1, block);
                    subtract_shifted(plane + 2 * block, plane, row, 2 * block);
                }
                for (Py_ssize_t p = 0; p < windows; p += TILE / vectors) {
                    Floats *tile = sums + (chunks > 1) * 9 * p * vectors;
                    NAME(add_tile)(planes, corners + p, taps, bounds + 9 * chunk, packed, vectors,
                                   tile);
                    if (chunk == chunks - 1)
                        NAME(pool_tile)(tile, (Floats *)bias, vectors,
                                        (Floats *)pooled + 2 * p * vectors);
                }
            }
            FOR(o, filters) {
                const Py_ssize_t start = (n * c->groups * c->filters + first + o) * windows;
                const float *output = pooled + o / LANES * pair + o % LANES;
                float *restrict y = c->y + start;
                uint8_t *restrict positions = c->positions ? c->positions + start : NULL;
                _Pragma("GCC unroll 4") FOR(p, windows) {
                    int32_t where;
                    memcpy(&where, output + LANES, 4);
                    if (positions) positions[p] = where;
                    y[p] = *output, output += pair * vectors;
                }
            }
        }
    }
    return 1;
}

/* Add each list's sum of `size` vectors of `source` to `target`. On one side the vectors are
 * consecutive parts of a filter; on the other they lie at `offsets` in an image. */
TARGET INLINE void NAME(add_sums)(const Lists *lists, float *target, const float *source,
                                  const int32_t *offsets, const int to_image, const int size) {
    FOR(i, lists->count) {
        const Term *term = lists->terms + i * lists->capacity, *end = term + lists->counts[i];
        if (term == end) continue;
        Floats sums[PART];
        UNROLLED(v, size) sums[v] = (Floats){0};
        for (; term < end; term++) {
            const float *values = source + term->offset;
            IN_REGISTER(values);
            UNROLLED(v, size)
                sums[v] += term->scale * *(Floats *)(values + (to_image ? v * LANES : offsets[v]));
        }
        float *values = target + lists->targets[i];
        UNROLLED(v, size) *(Floats *)(values + (to_image ? offsets[v] : v * LANES)) += sums[v];
    }
}

/* Apply `add_sums` to all `vectors` of the packed filters, in parts that fit the registers. */
TARGET __attribute__((noinline)) static void NAME(add_parts)(
    const Call *c, const Lists *lists, float *image, float *filters, const int32_t *offsets,
    Py_ssize_t vectors, int to_image) {
    for (Py_ssize_t v = 0; v < vectors; v += PART, filters += c->filters * PART * LANES) {
        switch (LEAST(PART, vectors - v)) {
#define CASE(size)                                                                  \
    case size:                                                                      \
        if (to_image) NAME(add_sums)(lists, image, filters, offsets + v, 1, size);  \
        else NAME(add_sums)(lists, filters, image, offsets + v, 0, size);           \
        break;
            CASE(1) CASE(2) CASE(3) CASE(4) CASE(5) CASE(6) CASE(7) CASE(8) CASE(9) CASE(10)
        }
    }
}

/* Compute the gradients as sparse sums over each image's window maxima: listed by filter for dw,
 * and by position for dx. Return 0, leaving them undefined, unless dy is `all_moderate`. */
TARGET static int NAME(backward)(Call *c) {
    const Py_ssize_t filters = c->filters, windows = c->windows, area = c->kernel_h * c->kernel_w;
    const Py_ssize_t inputs = c->channels * c->height * c->width;
    const Py_ssize_t depth = c->channels > LANES ? LANES : c->channels;
    int32_t *corners = lay_out(c, depth);
    /* A filter is laid out like an image, with rows padded to whole vectors. All filters are then
     * packed as (parts, filters, PART, LANES), so that one part's values stay in the cache. */
    const Py_ssize_t per_row = CEIL(c->kernel_w * depth, LANES), per_block = c->kernel_h * per_row;
    const Py_ssize_t vectors = CEIL(c->channels, depth) * per_block;
    const Py_ssize_t span = PART * LANES, size = CEIL(vectors, PART) * filters * span;
    const int32_t quadrants[5] = {0, depth, c->row, c->row + depth, 0};
    float *image = scratch(c, 2 * CEIL(c->image + LANES, 16) * 16, 4), *w = scratch(c, 2 * size, 4);
    int32_t *offsets = scratch(c, vectors, 4), *slots = scratch(c, c->taps, 4);
    Term *terms = scratch(c, 5 * windows * filters, sizeof(Term));
    Lists by_filter = {filters, windows, terms, scratch(c, filters, 4), scratch(c, filters, 4)};
    /* List q * windows + p is for position q of window p. Those for INACTIVE are not used. */
    Lists by_position = {4 * windows, filters, terms, scratch(c, 5 * windows, 4),
                         scratch(c, 4 * windows, 4)};
    if (c->out_of_memory) return 0;
    float *d_image = image + CEIL(c->image + LANES, 16) * 16, *dw = w + size;

    FOR(k, vectors / per_block) FOR(i, c->kernel_h) FOR(v, per_row)
        offsets[k * per_block + i * per_row + v] = k * c->block + i * c->row + v * LANES;
    FOR(k, c->channels) FOR(i, c->kernel_h) FOR(j, c->kernel_w) {
        const Py_ssize_t at = (k / depth * per_block + i * per_row) * LANES + j * depth + k % depth;
        slots[k * area + i * c->kernel_w + j] = at / span * filters * span + at % span;
    }
    FOR(q, 4) FOR(p, windows) by_position.targets[q * windows + p] = corners[p] + quadrants[q];
    FOR(o, filters) by_filter.targets[o] = o * span, c->bias[o] = 0;
    if (c->dx) FOR(o, filters) FOR(t, c->taps) w[o * span + slots[t]] = c->weight[o * c->taps + t];

    FOR(n, c->batch) {
        const float *dy = c->y + n * c->groups * filters * windows;
        const uint8_t *positions = c->positions + n * c->groups * filters * windows;
        if (!all_moderate(dy, filters * windows)) return 0;
        FOR(o, filters) {
            Term *list = terms + o * windows;
            Py_ssize_t count = 0;
            FOR(p, windows) {
                const int q = positions[o * windows + p];
                list[count] = (Term){corners[p] + quadrants[q], dy[o * windows + p]};
                count += q != INACTIVE;
            }
            by_filter.counts[o] = count;
            float sums[4] = {0};
            FOR(i, count / 4) UNROLLED(j, 4) sums[j] += list[4 * i + j].scale;
            FOR(i, count % 4) sums[0] += list[count - 1 - i].scale;
            c->bias[o] += (sums[0] + sums[1]) + (sums[2] + sums[3]);
        }
        copy_image(c, (float *)c->x + n * c->groups * inputs, image, 0);
        NAME(add_parts)(c, &by_filter, image, dw, offsets, vectors, 0);
        if (!c->dx) continue;

        memset(by_position.counts, 0, 5 * windows * 4);
        FOR(o, filters) FOR(p, windows) {
            const Py_ssize_t list = positions[o * windows + p] * windows + p;
            const Term term = {o * span, dy[o * windows + p]};
            terms[list * filters + by_position.counts[list]++] = term;
        }
        memset(d_image, 0, (c->image + LANES) * 4);
        NAME(add_parts)(c, &by_position, d_image, w, offsets, vectors, 1);
        copy_image(c, c->dx + n * c->groups * inputs, d_image, 1);
    }
    FOR(o, filters) FOR(t, c->taps) c->dw[o * c->taps + t] = dw[o * span + slots[t]];
    return 1;
}

#undef LANES
#undef TARGET
#endif

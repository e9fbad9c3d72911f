/* Arithmetic on vectors, for `vectors.py`.
 *
 * Each function returns whether it did the work. If not, the caller falls back to PyTorch. That
 * happens for tensors that are not contiguous float32 on the CPU, for mismatched sizes and, except
 * in `all_finite`, for large tensors when PyTorch has several threads. `_vectors.pyi` states what
 * each function computes.
 */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <stdint.h>
#include <string.h>

#if defined(__x86_64__) && defined(__GNUC__)
#define FUSED __attribute__((target("avx2,fma")))
#define FUSES (__builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma"))
#elif defined(__aarch64__)
#define FUSED
#define FUSES 1
#else
#define FUSED
#define FUSES 0 /* Software FMA would be a call into libm. */
#endif

#if defined(__SSE2__)
#include <emmintrin.h>
#endif

enum {
    SMALL = 1 << 20, /* bytes */
    BLOCK = 1 << 11, /* elements that stay in the L1 cache while all terms are added */
    TERMS = 16,      /* the maximum number of terms in a mean */
};

static PyObject *single, *get_num_threads; /* torch.float32 and torch.get_num_threads */
static PyObject *dtype, *is_cpu, *is_contiguous, *nbytes, *data_ptr, *storage_offset; /* names */

typedef struct {
    float *numbers;
    Py_ssize_t size; /* bytes */
} Vector;

static int is_true(PyObject *answer) {
    Py_XDECREF(answer); /* Safe, because True is never freed. */
    return answer == Py_True;
}

/* The parts of DLPack's stable C ABI, major version 1, that describe a tensor without calling
 * Python. The header is not available when the package is built. */
typedef struct {
    char *data;
    int32_t device_type, device_id, ndim;
    uint8_t code, bits;
    uint16_t lanes;
    int64_t *shape, *strides;
    uint64_t byte_offset;
} DLTensor;

typedef struct {
    uint32_t major, minor;
    void *unused[4];
    int (*describe)(void *tensor, DLTensor *out);
} DLPackExchange;

enum { DL_CPU = 1, DL_FLOAT = 2 };

static int (*describe)(void *, DLTensor *); /* NULL if this PyTorch does not provide it. */
static PyObject *tensor_type, *parameter_type;

/* Set `describe` and the two tensor types, if PyTorch has DLPack's exchange API. */
static void find_dlpack(PyObject *torch) {
    PyObject *nn = NULL, *capsule = NULL;
    const DLPackExchange *api;
    if ((tensor_type = PyObject_GetAttrString(torch, "Tensor")) &&
        (nn = PyObject_GetAttrString(torch, "nn")) &&
        (parameter_type = PyObject_GetAttrString(nn, "Parameter")) &&
        (capsule = PyObject_GetAttrString(tensor_type, "__dlpack_c_exchange_api__")) &&
        (api = PyCapsule_GetPointer(capsule, "dlpack_exchange_api")) && api->major == 1)
        describe = api->describe;
    Py_XDECREF(nn);
    Py_XDECREF(capsule);
    PyErr_Clear();
}

/* The fast path of `look`. Returns 0 if the tensor's Python attributes must be checked instead. */
static int look_directly(PyObject *tensor, Vector *vector) {
    DLTensor t;
    PyObject *type = (PyObject *)Py_TYPE(tensor);
    if (describe == NULL || (type != tensor_type && type != parameter_type))
        return 0;
    if (describe(tensor, &t) != 0) {
        PyErr_Clear();
        return 0;
    }
    /* A low address may be an offset into null storage. */
    if (t.device_type != DL_CPU || t.code != DL_FLOAT || t.bits != 32 ||
        (uint64_t)(uintptr_t)t.data >> 40 == 0)
        return 0;
    int64_t count = 1;
    for (int32_t d = t.ndim - 1; d >= 0; count *= t.shape[d--])
        if (t.strides != NULL && t.shape[d] != 1 && t.strides[d] != count)
            return 0;
    vector->numbers = (float *)(t.data + t.byte_offset);
    vector->size = (Py_ssize_t)count * 4;
    return 1;
}

/* Return whether a tensor is contiguous float32 on the CPU, and store its address and size. */
static int look(PyObject *tensor, Vector *vector) {
    if (look_directly(tensor, vector))
        return 1;
    PyObject *found = PyObject_GetAttr(tensor, dtype);
    Py_XDECREF(found);
    if (found != single || !is_true(PyObject_GetAttr(tensor, is_cpu)) ||
        !is_true(PyObject_CallMethodNoArgs(tensor, is_contiguous)) ||
        (found = PyObject_GetAttr(tensor, nbytes)) == NULL)
        return 0;
    vector->size = PyLong_AsSsize_t(found);
    Py_DECREF(found);
    if ((found = PyObject_CallMethodNoArgs(tensor, data_ptr)) == NULL) {
        if (PyErr_ExceptionMatches(PyExc_RuntimeError)) /* No storage, as under torch.func. */
            PyErr_Clear();
        return 0;
    }
    vector->numbers = PyLong_AsVoidPtr(found);
    Py_DECREF(found);
    if (vector->numbers == NULL)
        return vector->size == 0 && !PyErr_Occurred();
    /* Wrappers such as DTensor have null storage, so a view's address is just its offset. */
    if ((found = PyObject_CallMethodNoArgs(tensor, storage_offset)) == NULL)
        return 0;
    size_t offset = PyLong_AsSize_t(found);
    Py_DECREF(found);
    return !PyErr_Occurred() && (uintptr_t)vector->numbers != offset * sizeof(float);
}

/* Return whether to handle `size` bytes here: the vector is small, or PyTorch has one thread. */
static int is_ours(Py_ssize_t size) {
    if (size <= SMALL)
        return 1;
    PyObject *threads = PyObject_CallNoArgs(get_num_threads);
    int alone = threads != NULL && PyLong_AsLong(threads) == 1;
    Py_XDECREF(threads);
    return alone;
}

/* Large vectors use streaming stores, which bypass the caches. The data would not stay cached, and
 * the destination need not be read first, which saves a third of the memory traffic. */

static void copy_large(char *to, const char *from, Py_ssize_t size) {
    Py_ssize_t done = 0;
#if defined(__SSE2__)
    done = (Py_ssize_t)(-(uintptr_t)to & 15);
    done = done < size ? done : size;
    memcpy(to, from, (size_t)done);
    for (; done + 16 <= size; done += 16)
        _mm_stream_si128((__m128i *)(to + done), _mm_loadu_si128((const __m128i *)(from + done)));
    _mm_sfence();
#endif
    memcpy(to + done, from + done, (size_t)(size - done));
}

static void scale_large(float *to, const float *from, float factor, Py_ssize_t count) {
    Py_ssize_t i = 0;
#if defined(__SSE2__)
    for (; i < count && (uintptr_t)(to + i) & 15; i++)
        to[i] = from[i] * factor;
    for (__m128 factors = _mm_set1_ps(factor); i + 4 <= count; i += 4)
        _mm_stream_ps(to + i, _mm_mul_ps(_mm_loadu_ps(from + i), factors));
    _mm_sfence();
#endif
    for (; i < count; i++)
        to[i] = from[i] * factor;
}

/* Return whether a function got `wanted` arguments, and raise TypeError if not. */
static int takes(Py_ssize_t count, Py_ssize_t wanted, const char *arguments) {
    if (count == wanted)
        return 1;
    PyErr_Format(PyExc_TypeError, "%zd arguments, not %s", count, arguments);
    return 0;
}

/* Return `done` to Python as a bool, unless an exception is pending. */
static PyObject *say(int done) { return PyErr_Occurred() ? NULL : PyBool_FromLong(done); }

static PyObject *scale(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) {
    Vector x, out;
    if (!takes(count, 3, "(x, factor, out)"))
        return NULL;
    float factor = (float)PyFloat_AsDouble(args[1]);
    if (PyErr_Occurred() || !look(args[0], &x) || !look(args[2], &out) || x.size != out.size ||
        !is_ours(x.size))
        return say(0);
    if (x.size > SMALL) {
        Py_BEGIN_ALLOW_THREADS
        scale_large(out.numbers, x.numbers, factor, x.size / 4);
        Py_END_ALLOW_THREADS
    } else
        for (Py_ssize_t i = 0; i < x.size / 4; i++)
            out.numbers[i] = x.numbers[i] * factor;
    return say(1);
}

FUSED static void scale_and_add(float *x, float scale, const float *add, Py_ssize_t count) {
    for (Py_ssize_t i = 0; i < count; i++)
        x[i] = __builtin_fmaf(scale, x[i], add[i]);
}

static PyObject *mix(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) {
    Vector x, add;
    if (!takes(count, 3, "(x, scale, add)"))
        return NULL;
    float factor = (float)PyFloat_AsDouble(args[1]);
    if (PyErr_Occurred() || !FUSES || !look(args[0], &x) || !look(args[2], &add) ||
        x.size != add.size || x.size > SMALL)
        return say(0);
    scale_and_add(x.numbers, factor, add.numbers, x.size / 4);
    return say(1);
}

typedef struct {
    float lr, momentum, taken, decay; /* `taken` is 1 - dampening. */
    int nesterov;
} Descent;

/* Take an SGD step on `count` elements. `late` marks the tail of a tensor, which fills no vector
 * register. There PyTorch's compiler fuses the other product of the velocity update into the
 * addition, so this does too. */
FUSED static void descend_all(float *x, const float *gradient, float *velocity, Descent d,
                              Py_ssize_t count, int late) {
    for (Py_ssize_t i = 0; i < count; i++) {
        float along = d.decay != 0 ? __builtin_fmaf(x[i], d.decay, gradient[i]) : gradient[i];
        if (velocity != NULL) {
            float kept = late ? __builtin_fmaf(velocity[i], d.momentum, d.taken * along)
                              : __builtin_fmaf(d.taken, along, velocity[i] * d.momentum);
            velocity[i] = kept;
            along = d.nesterov ? __builtin_fmaf(kept, d.momentum, along) : kept;
        }
        x[i] = __builtin_fmaf(along, -d.lr, x[i]);
    }
}

/* Call `look` on item `i` of a list, and check that the list has `n` items and the item is
 * small. */
static int look_in(PyObject *list, Py_ssize_t n, Py_ssize_t i, Vector *vector) {
    return PyList_Check(list) && PyList_GET_SIZE(list) == n &&
           PyList_GET_ITEM(list, i) != Py_None && look(PyList_GET_ITEM(list, i), vector) &&
           vector->size <= SMALL;
}

static PyObject *descend(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) {
    Vector x, gradient, velocity = {NULL, 0};
    if (!takes(count, 9,
               "(xs, gradients, velocities, lr, momentum, dampening, decay, nesterov, width)"))
        return NULL;
    Descent d = {
        .lr = (float)PyFloat_AsDouble(args[3]),
        .momentum = (float)PyFloat_AsDouble(args[4]),
        .taken = (float)(1 - PyFloat_AsDouble(args[5])),
        .decay = (float)PyFloat_AsDouble(args[6]),
        .nesterov = PyObject_IsTrue(args[7]),
    };
    Py_ssize_t width = PyLong_AsSsize_t(args[8]);
    if (PyErr_Occurred() || !FUSES || width < 1 || !PyList_Check(args[0]))
        return say(0);
    /* The first pass only checks, so that all tensors are updated or none. */
    for (int updates = 0; updates < 2; updates++)
        for (Py_ssize_t i = 0, n = PyList_GET_SIZE(args[0]); i < n; i++) {
            if (!look_in(args[0], n, i, &x) || !look_in(args[1], n, i, &gradient) ||
                x.size != gradient.size ||
                (args[2] != Py_None &&
                 (!look_in(args[2], n, i, &velocity) || velocity.size != x.size)))
                return say(0);
            if (!updates)
                continue;
            Py_ssize_t numbers = x.size / 4, whole = numbers - numbers % width;
            float *tail = velocity.numbers == NULL ? NULL : velocity.numbers + whole;
            descend_all(x.numbers, gradient.numbers, velocity.numbers, d, whole, 0);
            descend_all(x.numbers + whole, gradient.numbers + whole, tail, d, numbers - whole, 1);
        }
    return say(1);
}

/* Average `size` elements of the terms, starting at `at`. `out` may alias the first or second term.
 * `ivdep` tells the compiler that this is safe. */
static void mean_of_block(float *out, Vector *terms, Py_ssize_t n, Py_ssize_t at, Py_ssize_t size) {
    const float *first = terms[0].numbers + at, *second = terms[1].numbers + at;
    float divisor = (float)n, factor = 1 / divisor;
    if (n == 2) {
#pragma GCC ivdep
        for (Py_ssize_t i = 0; i < size; i++)
            out[i] = (first[i] + second[i]) * factor;
        return;
    }
#pragma GCC ivdep
    for (Py_ssize_t i = 0; i < size; i++)
        out[i] = first[i] + second[i];
    for (Py_ssize_t k = 2; k < n; k++) {
        const float *term = terms[k].numbers + at;
#pragma GCC ivdep
        for (Py_ssize_t i = 0; i < size; i++)
            out[i] += term[i];
    }
    if (n & (n - 1))
        for (Py_ssize_t i = 0; i < size; i++)
            out[i] /= divisor;
    else /* For a power of two, multiplying is bitwise identical and faster. */
        for (Py_ssize_t i = 0; i < size; i++)
            out[i] *= factor;
}

static PyObject *mean(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) {
    Vector out, terms[TERMS];
    if (!takes(count, 2, "(terms, out)"))
        return NULL;
    PyObject *given = PySequence_Fast(args[0], "terms are a sequence");
    if (given == NULL)
        return NULL;
    Py_ssize_t n = PySequence_Fast_GET_SIZE(given);
    int fit = n >= 2 && n <= TERMS && look(args[1], &out) && is_ours(out.size);
    for (Py_ssize_t k = 0; fit && k < n; k++)
        fit = look(PySequence_Fast_GET_ITEM(given, k), &terms[k]) && terms[k].size == out.size;
    if (fit) {
        Py_ssize_t end = out.size / 4;
        PyThreadState *state = out.size > SMALL ? PyEval_SaveThread() : NULL;
        for (Py_ssize_t at = 0; at < end; at += BLOCK)
            mean_of_block(out.numbers + at, terms, n, at, end - at < BLOCK ? end - at : BLOCK);
        if (state != NULL)
            PyEval_RestoreThread(state);
    }
    Py_DECREF(given);
    return say(fit);
}

static PyObject *concatenate(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) {
    Vector out, piece;
    if (!takes(count, 2, "(pieces, out)"))
        return NULL;
    PyObject *pieces = PySequence_Fast(args[0], "pieces are a sequence");
    if (pieces == NULL)
        return NULL;
    int fit = look(args[1], &out) && is_ours(out.size);
    Py_ssize_t done = 0;
    for (Py_ssize_t i = 0; fit && i < PySequence_Fast_GET_SIZE(pieces); i++) {
        fit = look(PySequence_Fast_GET_ITEM(pieces, i), &piece) && piece.size <= out.size - done;
        if (!fit)
            break;
        char *to = (char *)out.numbers + done;
        if (out.size > SMALL) {
            Py_BEGIN_ALLOW_THREADS
            copy_large(to, (const char *)piece.numbers, piece.size);
            Py_END_ALLOW_THREADS
        } else
            memcpy(to, piece.numbers, (size_t)piece.size);
        done += piece.size;
    }
    Py_DECREF(pieces);
    return say(fit && done == out.size);
}

/* Whether the exponent is all ones, as in an infinity or a NaN. */
static inline uint32_t is_special(uint32_t bits) { return (bits & 0x7F800000) == 0x7F800000; }

/* Four streams keep more reads from memory in flight than one. An early exit would prevent
 * vectorization. */
static int has_special(const uint32_t *bits, Py_ssize_t count) {
    uint32_t any = 0;
    Py_ssize_t quarter = count / 4;
    for (Py_ssize_t i = 0; i < quarter; i++)
        for (int stream = 0; stream < 4; stream++)
            any |= is_special(bits[stream * quarter + i]);
    for (Py_ssize_t i = 4 * quarter; i < count; i++)
        any |= is_special(bits[i]);
    return any != 0;
}

static PyObject *all_finite(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) {
    int finite = 1;
    for (Py_ssize_t i = 0; finite && i < count; i++) {
        Vector x;
        if (!look(args[i], &x)) {
            /* `is_contiguous` raises for compressed sparse layouts. */
            if (PyErr_ExceptionMatches(PyExc_RuntimeError))
                PyErr_Clear();
            return say(0);
        }
        PyThreadState *state = x.size > SMALL ? PyEval_SaveThread() : NULL;
        finite = !has_special((const uint32_t *)x.numbers, x.size / 4);
        if (state != NULL)
            PyEval_RestoreThread(state);
    }
    return say(finite);
}

static PyMethodDef functions[] = {
    {"all_finite", (PyCFunction)(void (*)(void))all_finite, METH_FASTCALL, NULL},
    {"scale", (PyCFunction)(void (*)(void))scale, METH_FASTCALL, NULL},
    {"mean", (PyCFunction)(void (*)(void))mean, METH_FASTCALL, NULL},
    {"mix", (PyCFunction)(void (*)(void))mix, METH_FASTCALL, NULL},
    {"descend", (PyCFunction)(void (*)(void))descend, METH_FASTCALL, NULL},
    {"concatenate", (PyCFunction)(void (*)(void))concatenate, METH_FASTCALL, NULL},
    {NULL},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "offbeat.tensors._vectors",
    .m_size = 0,
    .m_methods = functions,
};

PyMODINIT_FUNC PyInit__vectors(void) {
    PyObject *torch = PyImport_ImportModule("torch");
    if (torch == NULL)
        return NULL;
    find_dlpack(torch);
    single = PyObject_GetAttrString(torch, "float32");
    get_num_threads = PyObject_GetAttrString(torch, "get_num_threads");
    Py_DECREF(torch);
    dtype = PyUnicode_InternFromString("dtype");
    is_cpu = PyUnicode_InternFromString("is_cpu");
    is_contiguous = PyUnicode_InternFromString("is_contiguous");
    nbytes = PyUnicode_InternFromString("nbytes");
    data_ptr = PyUnicode_InternFromString("data_ptr");
    storage_offset = PyUnicode_InternFromString("storage_offset");
    return PyErr_Occurred() ? NULL : PyModule_Create(&definition);
}

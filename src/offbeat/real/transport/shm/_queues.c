/* Shared-memory queues for small frames from one process to another.
 *
 * See `queues.py` for an overview. This file has the parts that must be atomic or would take a
 * dozen Python calls: one call writes a frame and one reads it. `queues.py` imports the type `Lane`
 * as `FrameQueue`.
 *
 * Both ends can write to the memory, so its contents are untrusted: every number is copied first
 * and then validated.
 */
#define _GNU_SOURCE /* mremap */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <structmember.h>

#include <pthread.h>
#include <stdatomic.h>
#include <stdint.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>

enum {
    CELLS = 8,                /* maximum frames in flight or referenced by the receiver */
    PARTS = 16,               /* maximum parts per frame */
    PAGES = 1 << 16,          /* a multiple of the page size on every architecture */
    ROOM = (1 << 20) + PAGES, /* maximum total bytes of a frame's aligned parts */
    ALIGNMENT = 64,           /* the alignment of torch allocations and cache lines */
};

typedef struct {
    _Alignas(ALIGNMENT) _Atomic uint32_t taken; /* holds a frame; cleared by the receiver */
    uint32_t parts;
    uint64_t after; /* number of socket frames sent before this one */
    uint64_t length[PARTS];
} Cell;

typedef struct {
    _Alignas(ALIGNMENT) _Atomic uint64_t written; /* total frames written */
    _Alignas(ALIGNMENT) _Atomic uint32_t asleep;  /* the receiver needs to be woken */
    _Alignas(ALIGNMENT) _Atomic uint8_t cell_of[CELLS]; /* frame n is in cell_of[n % CELLS] */
    Cell cells[CELLS];
} Head;

enum { HEAD = (sizeof(Head) + PAGES - 1) / PAGES * PAGES, SIZE = HEAD + CELLS * ROOM };

static inline size_t aligned(size_t size) {
    return (size + ALIGNMENT - 1) / ALIGNMENT * ALIGNMENT;
}

typedef struct Queue {
    PyObject_HEAD
    struct Queue *previous, *next; /* links in the list of this process's queues */
    Head *head;
    unsigned forks;            /* value of the global `forks` at creation */
    unsigned references[CELLS];  /* number of live parts of each cell's frame */
    void *copies[CELLS];       /* copies of referenced frames, during a fork */
    unsigned long long frames; /* frames written or read at this end */
    unsigned long long passed; /* socket frames read so far */
} Queue;

typedef struct {
    PyObject_HEAD
    Queue *queue;
    unsigned cell;
    char *start;
    Py_ssize_t length;
} Part;

static char *memory_of(const Queue *queue, unsigned cell) {
    return (char *)queue->head + HEAD + (size_t)cell * ROOM;
}

static Queue *all_queues;

/* A forked child inherits the parent's objects, but must not free or share cells that the parent
 * still reads. So the child's referenced frames are replaced with private copies. */
static unsigned forks;

static void copy_referenced(void) {
    for (Queue *queue = all_queues; queue != NULL; queue = queue->next)
        for (unsigned cell = 0; cell < CELLS && queue->forks == forks; cell++) {
            if (queue->references[cell] == 0)
                continue;
            void *copy =
                mmap(NULL, ROOM, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
            if (copy != MAP_FAILED)
                queue->copies[cell] = memcpy(copy, memory_of(queue, cell), ROOM);
        }
}

static void drop_copies(void) {
    for (Queue *queue = all_queues; queue != NULL; queue = queue->next)
        for (unsigned cell = 0; cell < CELLS; cell++)
            if (queue->copies[cell] != NULL) {
                munmap(queue->copies[cell], ROOM);
                queue->copies[cell] = NULL;
            }
}

static void put_copies_in_place(void) {
    forks++;
    for (Queue *queue = all_queues; queue != NULL; queue = queue->next)
        for (unsigned cell = 0; cell < CELLS; cell++)
            if (queue->copies[cell] != NULL) {
                mremap(queue->copies[cell], ROOM, ROOM, MREMAP_MAYMOVE | MREMAP_FIXED,
                       memory_of(queue, cell));
                queue->copies[cell] = NULL;
            }
}

/* Parts: buffers that keep a received frame's cell in use while they are referenced */

static int part_buffer(Part *self, Py_buffer *view, int flags) {
    return PyBuffer_FillInfo(view, (PyObject *)self, self->start, self->length, 0, flags);
}

static void part_dealloc(Part *self) {
    Queue *queue = self->queue;
    if (--queue->references[self->cell] == 0 && queue->forks == forks)
        atomic_store_explicit(&queue->head->cells[self->cell].taken, 0, memory_order_release);
    Py_DECREF(queue);
    PyObject_Free(self);
}

static PyBufferProcs part_as_buffer = {.bf_getbuffer = (getbufferproc)part_buffer};

static PyTypeObject PartType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "offbeat.real.transport.shm._queues.Part",
    .tp_basicsize = sizeof(Part),
    .tp_dealloc = (destructor)part_dealloc,
    .tp_as_buffer = &part_as_buffer,
    .tp_flags = Py_TPFLAGS_DEFAULT,
};

/* Queues */

static PyObject *queue_new(PyTypeObject *type, PyObject *args, PyObject *keywords) {
    int fd;
    static char *names[] = {"fd", NULL};
    if (!PyArg_ParseTupleAndKeywords(args, keywords, "i", names, &fd))
        return NULL;
    Queue *self = (Queue *)type->tp_alloc(type, 0);
    if (self == NULL)
        return NULL;
    void *memory = mmap(NULL, SIZE, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (memory == MAP_FAILED) {
        PyErr_SetFromErrno(PyExc_OSError);
        Py_DECREF(self);
        return NULL;
    }
    self->head = memory;
    self->forks = forks;
    self->next = all_queues;
    if (all_queues != NULL)
        all_queues->previous = self;
    all_queues = self;
    return (PyObject *)self;
}

static void queue_dealloc(Queue *self) {
    if (self->head != NULL) {
        if (self->previous != NULL)
            self->previous->next = self->next;
        else
            all_queues = self->next;
        if (self->next != NULL)
            self->next->previous = self->previous;
        munmap(self->head, SIZE);
    }
    Py_TYPE(self)->tp_free(self);
}

static PyObject *data_ptr, *nbytes; /* interned attribute names */

/* Fill `view` with a tensor's address and size in bytes. */
static int view_tensor(PyObject *tensor, Py_buffer *view) {
    PyObject *address = PyObject_CallMethodNoArgs(tensor, data_ptr);
    PyObject *size = address == NULL ? NULL : PyObject_GetAttr(tensor, nbytes);
    if (size != NULL) {
        view->buf = PyLong_AsVoidPtr(address);
        view->len = PyLong_AsSsize_t(size);
        if (view->buf == NULL && view->len > 0 && !PyErr_Occurred())
            PyErr_SetString(PyExc_ValueError, "cannot send a tensor without storage");
    }
    view->obj = NULL;
    Py_XDECREF(address);
    Py_XDECREF(size);
    return PyErr_Occurred() ? -1 : 0;
}

static int free_cell(Head *head) {
    /* Prefer the lowest cell, whose memory is most likely to be cached. */
    for (int cell = 0; cell < CELLS; cell++)
        if (atomic_load_explicit(&head->cells[cell].taken, memory_order_acquire) == 0)
            return cell;
    return -1;
}

static PyObject *queue_write(Queue *self, PyObject *const *args, Py_ssize_t count) {
    Py_buffer views[PARTS];
    if (count != 2) {
        PyErr_SetString(PyExc_TypeError, "write(parts, after)");
        return NULL;
    }
    unsigned long long after = PyLong_AsUnsignedLongLong(args[1]);
    if (after == (unsigned long long)-1 && PyErr_Occurred())
        return NULL;
    PyObject *parts = PySequence_Fast(args[0], "parts are a sequence");
    if (parts == NULL)
        return NULL;
    Py_ssize_t found = 0, part_count = PySequence_Fast_GET_SIZE(parts);
    size_t total = 0;
    long outcome = 0;
    for (; found < part_count && part_count <= PARTS; found++) {
        PyObject *part = PySequence_Fast_GET_ITEM(parts, found);
        int failed = PyObject_CheckBuffer(part)
                         ? PyObject_GetBuffer(part, &views[found], PyBUF_SIMPLE)
                         : view_tensor(part, &views[found]);
        if (failed) {
            outcome = -1;
            break;
        }
        total += aligned((size_t)views[found].len);
    }
    int fits = outcome == 0 && part_count > 0 && part_count <= PARTS && total <= ROOM;
    int cell = fits ? free_cell(self->head) : -1;
    if (cell >= 0) {
        Head *head = self->head;
        Cell *header = &head->cells[cell];
        char *to = memory_of(self, (unsigned)cell);
        for (Py_ssize_t i = 0; i < part_count; i++) {
            memcpy(to, views[i].buf, (size_t)views[i].len);
            header->length[i] = (uint64_t)views[i].len;
            to += aligned((size_t)views[i].len);
        }
        header->parts = (uint32_t)part_count;
        header->after = after;
        atomic_store_explicit(&header->taken, 1, memory_order_relaxed);
        atomic_store_explicit(&head->cell_of[self->frames % CELLS], (uint8_t)cell,
                              memory_order_relaxed);
        self->frames++;
        atomic_store_explicit(&head->written, self->frames, memory_order_release);
        /* Either the writer sees `asleep`, or the receiver sees the frame before it sleeps. */
        atomic_thread_fence(memory_order_seq_cst);
        outcome = 1;
        if (atomic_load_explicit(&head->asleep, memory_order_relaxed) &&
            atomic_exchange_explicit(&head->asleep, 0, memory_order_relaxed))
            outcome = 2;
    }
    while (found-- > 0)
        if (views[found].obj != NULL)
            PyBuffer_Release(&views[found]);
    Py_DECREF(parts);
    return outcome < 0 ? NULL : PyLong_FromLong(outcome);
}

/* Return the cell of the next frame, or -1 if there is none or a socket frame precedes it. */
static int next_cell(const Queue *self) {
    Head *head = self->head;
    if (atomic_load_explicit(&head->written, memory_order_acquire) == self->frames)
        return -1;
    unsigned cell =
        atomic_load_explicit(&head->cell_of[self->frames % CELLS], memory_order_relaxed);
    return cell < CELLS && head->cells[cell].after <= self->passed ? (int)cell : -1;
}

static PyObject *queue_take(Queue *self, PyObject *Py_UNUSED(ignored)) {
    int cell = next_cell(self);
    if (cell < 0)
        Py_RETURN_NONE;
    const Cell *header = &self->head->cells[cell];
    uint32_t count = ((volatile const Cell *)header)->parts;
    uint64_t length[PARTS];
    memcpy(length, header->length, sizeof length);
    size_t total = 0;
    for (uint32_t i = 0; i < count && count <= PARTS; i++)
        total = length[i] > ROOM ? SIZE_MAX / 2 : total + aligned(length[i]);
    if (count == 0 || count > PARTS || total > ROOM) {
        PyErr_SetString(PyExc_ValueError, "invalid frame in shared memory");
        return NULL;
    }
    PyObject *parts = PyList_New(count);
    char *start = memory_of(self, (unsigned)cell);
    for (uint32_t i = 0; parts != NULL && i < count; i++) {
        Part *part = PyObject_New(Part, &PartType);
        if (part == NULL) {
            Py_CLEAR(parts);
            break;
        }
        Py_INCREF(self);
        self->references[cell]++;
        part->queue = self, part->cell = (unsigned)cell;
        part->start = start, part->length = (Py_ssize_t)length[i];
        start += aligned(length[i]);
        PyObject *view = PyMemoryView_FromObject((PyObject *)part);
        Py_DECREF(part);
        if (view == NULL)
            Py_CLEAR(parts);
        else
            PyList_SET_ITEM(parts, i, view);
    }
    if (parts != NULL)
        self->frames++;
    return parts;
}

static PyObject *queue_ready(Queue *self, void *Py_UNUSED(closure)) {
    return PyBool_FromLong(next_cell(self) >= 0);
}

static PyMethodDef queue_methods[] = {
    {"write", (PyCFunction)(void (*)(void))queue_write, METH_FASTCALL, NULL},
    {"take", (PyCFunction)queue_take, METH_NOARGS, NULL},
    {NULL},
};

static PyMemberDef queue_members[] = {
    {"passed", T_ULONGLONG, offsetof(Queue, passed), 0, NULL},
    {NULL},
};

static PyGetSetDef queue_properties[] = {{"ready", (getter)queue_ready, NULL, NULL, NULL}, {NULL}};

static PyTypeObject QueueType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "offbeat.real.transport.shm._queues.Lane",
    .tp_basicsize = sizeof(Queue),
    .tp_new = queue_new,
    .tp_dealloc = (destructor)queue_dealloc,
    .tp_methods = queue_methods,
    .tp_members = queue_members,
    .tp_getset = queue_properties,
    .tp_flags = Py_TPFLAGS_DEFAULT,
};

/* Functions on a list of queues */

static int any_ready(PyObject *queues) {
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(queues); i++)
        if (next_cell((Queue *)PyList_GET_ITEM(queues, i)) >= 0)
            return 1;
    return 0;
}

static void set_asleep(PyObject *queues, uint32_t asleep) {
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(queues); i++)
        atomic_store_explicit(&((Queue *)PyList_GET_ITEM(queues, i))->head->asleep, asleep,
                              memory_order_relaxed);
}

static int check_queues(PyObject *queues) {
    int are = PyList_Check(queues);
    for (Py_ssize_t i = 0; are && i < PyList_GET_SIZE(queues); i++)
        are = Py_IS_TYPE(PyList_GET_ITEM(queues, i), &QueueType);
    if (!are)
        PyErr_SetString(PyExc_TypeError, "expected a list of lanes");
    return are;
}

static PyObject *ready(PyObject *Py_UNUSED(module), PyObject *queues) {
    return check_queues(queues) ? PyBool_FromLong(any_ready(queues)) : NULL;
}

static PyObject *fall_asleep(PyObject *Py_UNUSED(module), PyObject *queues) {
    if (!check_queues(queues))
        return NULL;
    set_asleep(queues, 1);
    atomic_thread_fence(memory_order_seq_cst);
    if (!any_ready(queues))
        Py_RETURN_TRUE;
    set_asleep(queues, 0);
    Py_RETURN_FALSE;
}

static PyObject *wake_up(PyObject *Py_UNUSED(module), PyObject *queues) {
    if (!check_queues(queues))
        return NULL;
    set_asleep(queues, 0);
    Py_RETURN_NONE;
}

static inline void relax(void) {
#if defined(__x86_64__) || defined(__i386__)
    __builtin_ia32_pause();
#elif defined(__aarch64__)
    __asm__ volatile("yield");
#endif
}

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * INT64_C(1000000000) + now.tv_nsec;
}

static PyObject *watch(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) {
    if (count != 2) {
        PyErr_SetString(PyExc_TypeError, "watch(lanes, seconds)");
        return NULL;
    }
    double seconds = PyFloat_AsDouble(args[1]);
    if ((seconds == -1.0 && PyErr_Occurred()) || !check_queues(args[0]))
        return NULL;
    int64_t until = now_ns() + (int64_t)(seconds * 1e9);
    int found;
    /* Only the calling thread uses the list, so it is safe to read without the GIL. */
    Py_BEGIN_ALLOW_THREADS
    while (!(found = any_ready(args[0])) && now_ns() < until)
        for (int i = 0; i < 16; i++)
            relax();
    Py_END_ALLOW_THREADS
    return PyBool_FromLong(found);
}

static PyMethodDef functions[] = {
    {"ready", ready, METH_O, NULL},
    {"fall_asleep", fall_asleep, METH_O, NULL},
    {"wake_up", wake_up, METH_O, NULL},
    {"watch", (PyCFunction)(void (*)(void))watch, METH_FASTCALL, NULL},
    {NULL},
};

static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT,
    .m_name = "offbeat.real.transport.shm._queues",
    .m_size = -1,
    .m_methods = functions,
};

PyMODINIT_FUNC PyInit__queues(void) {
    data_ptr = PyUnicode_InternFromString("data_ptr");
    nbytes = PyUnicode_InternFromString("nbytes");
    PyObject *made = PyModule_Create(&module);
    if (made == NULL || data_ptr == NULL || nbytes == NULL || PyType_Ready(&PartType) < 0 ||
        PyModule_AddType(made, &QueueType) < 0 ||
        PyModule_AddIntConstant(made, "SIZE", SIZE) < 0 ||
        PyModule_AddIntConstant(made, "ROOM", ROOM) < 0 ||
        pthread_atfork(copy_referenced, drop_copies, put_copies_in_place) != 0) {
        Py_XDECREF(made);
        return NULL;
    }
    return made;
}

// The ordering rules of CUDA streams, for kernels that really run at once in the calling thread.
//
// 1. A copy between host and device waits for its stream, unless it is non-blocking and the host's
//    memory is pinned (CUDA, "API synchronization behavior"). Threads start on the same default
//    stream (c10/cuda/CUDAStream.h).
// 2. A collective runs on its backend's stream, and `wait()` only makes the current stream wait for
//    it (ProcessGroupNCCL.hpp). It ends once all ranks have arrived (NCCL, "Using multiple NCCL
//    communicators concurrently").
// 3. Operations on different streams run in any order, unless an event or the host has ordered them
//    (PyTorch, "CUDA semantics"). Unordered uses of memory are an error if one of them writes.
// 4. Freed memory is reused on the stream that allocated it, without regard to other streams unless
//    they were recorded (`Tensor.record_stream`).
//
// Each stream has a vector clock that holds the last operation of every stream that it follows.
#pragma once

#include <c10/util/Exception.h>

#include <chrono>
#include <condition_variable>
#include <map>
#include <mutex>
#include <set>
#include <vector>

extern "C" {
long synchronizations, violations, forbids_waits;
long patience = 120; // Seconds after which a wait counts as a deadlock.
}

namespace streams {
using Clock = std::map<long, long>;
using Lock = std::unique_lock<std::mutex>;

struct Use {
    char *begin, *end;
    long stream, time;
    bool writes;
};

struct Block {
    size_t size;
    long stream;
    std::set<long> recorded;
    std::vector<Use> uses;
};

// Never destroyed, because tensors are freed until the process ends.
struct State {
    std::mutex mutex;
    std::condition_variable changed;
    std::map<long, Clock> clocks;
    std::map<long, Clock> unfinished_on_freed; // By the stream that may reuse the memory.
    std::set<std::pair<long, long>> collectives; // The stream and time of those in progress.
    std::map<char *, Block> blocks;
    Clock finished; // What the host has seen complete.
    long count = 0;
} &state = *new State;
thread_local long current = 0;

void merge(Clock &into, const Clock &other) {
    for (auto [stream, time] : other)
        into[stream] = std::max(into[stream], time);
}

bool is_ordered(long stream, long time) {
    return time <= std::max(state.clocks[current][stream], state.finished[stream]);
}

void require(bool holds, const char *problem) {
    violations += !holds;
    TORCH_CHECK(holds, problem);
}

bool is_held(const Clock &position) {
    for (auto [stream, time] : state.collectives)
        if (position.count(stream) && time <= position.at(stream))
            return true;
    return false;
}

bool outwait(Lock &lock, const Clock &position) {
    auto is_free = [&] { return !is_held(position); };
    return state.changed.wait_for(lock, std::chrono::seconds(patience), is_free);
}

Block *block_at(void *data) {
    auto after = state.blocks.upper_bound(static_cast<char *>(data));
    return after == state.blocks.begin() ? nullptr : &std::prev(after)->second;
}

long create() {
    Lock lock(state.mutex);
    return ++state.count;
}

Clock position(long stream) {
    Lock lock(state.mutex);
    return state.clocks[stream];
}

Clock everything() {
    Lock lock(state.mutex);
    Clock all;
    for (auto &[_, clock] : state.clocks)
        merge(all, clock);
    return all;
}

void wait_event(long stream, const Clock &position) {
    Lock lock(state.mutex);
    merge(state.clocks[stream], position);
}

void synchronize(Clock position) {
    Lock lock(state.mutex);
    TORCH_CHECK(!forbids_waits, "called a synchronizing CUDA operation");
    synchronizations++;
    require(outwait(lock, position), "deadlock: a collective holds the stream");
    merge(state.finished, position);
}

bool query(const Clock &position) {
    Lock lock(state.mutex);
    if (is_held(position))
        return false;
    merge(state.finished, position);
    return true;
}

// Checks and records that an operation on the current stream uses memory.
void use(void *data, size_t size, bool writes, bool is_collective = false) {
    Lock lock(state.mutex);
    Block *block = block_at(data);
    char *begin = static_cast<char *>(data), *end = begin + size;
    Clock needed;
    for (auto &old : block->uses)
        if (old.begin < end && begin < old.end && (writes || old.writes)) {
            require(is_ordered(old.stream, old.time), "race: two streams use the same memory");
            merge(needed, {{old.stream, old.time}});
        }
    // The kernel runs now, so it must wait for a collective that still uses its operands.
    require(is_collective || outwait(lock, needed), "deadlock: a collective holds the stream");
    std::erase_if(block->uses, [&](auto &old) {
        bool is_covered = begin <= old.begin && old.end <= end && writes >= old.writes;
        return old.time <= state.finished[old.stream] || (is_covered && old.stream == current);
    });
    block->uses.push_back({begin, end, current, ++state.clocks[current][current], writes});
}

void record(void *data, long stream) {
    Lock lock(state.mutex);
    if (Block *block = data ? block_at(data) : nullptr)
        block->recorded.insert(stream);
}

void allocated(void *data, size_t size) {
    if (!data)
        return;
    Lock lock(state.mutex);
    for (auto [stream, time] : std::exchange(state.unfinished_on_freed[current], {}))
        require(is_ordered(stream, time), "race: freed memory is still in use on another stream");
    state.blocks[static_cast<char *>(data)] = {size, current};
}

void freed(void *data) {
    Lock lock(state.mutex);
    if (auto block = state.blocks.extract(static_cast<char *>(data)))
        for (auto &use : block.mapped().uses)
            if (!block.mapped().recorded.count(use.stream))
                merge(state.unfinished_on_freed[block.mapped().stream], {{use.stream, use.time}});
}
} // namespace streams

// For backend.py. `begin_collective` and `use_in_collective` act on the current stream.
extern "C" {
bool use_in_collective(void *data, size_t size, bool writes) try {
    streams::record(data, streams::current);
    streams::use(data, size, writes, true);
    return true;
} catch (const c10::Error &) {
    return false;
}

long begin_collective() {
    streams::Lock lock(streams::state.mutex);
    long time = ++streams::state.clocks[streams::current][streams::current];
    streams::state.collectives.insert({streams::current, time});
    return time;
}

void end_collective(long stream, long time) {
    streams::Lock lock(streams::state.mutex);
    streams::state.collectives.erase({stream, time});
    streams::state.changed.notify_all();
}
}

// A stand-in for libnvidia-ml.so.1 with two GPUs. Files in $FAKE_NVML hold the state of GPU 1.
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

typedef unsigned u32;
typedef unsigned long long u64;
struct event { long gpu; u64 type, data; u32 instance, compute; };
struct field { u32 id, scope; long long timestamp, latency; u32 type, result; u64 value; };
enum { FAULTY = 2, NOT_SUPPORTED = 3, TIMEOUT = 10 };
static int registered;

static const char *path(const char *name) {
    static char text[4096];
    snprintf(text, sizeof text, "%s/%s", getenv("FAKE_NVML"), name);
    return text;
}

static u64 state(long gpu, const char *name) {
    u64 value = 0;
    FILE *file = gpu == FAULTY ? fopen(path(name), "r") : NULL;
    if (file) {
        if (fscanf(file, "%llu", &value) != 1) value = 0;
        fclose(file);
    }
    return value;
}

int nvmlInitWithFlags(u32 flags) { return state(FAULTY, "init"); }
int nvmlDeviceGetCount_v2(u32 *count) { *count = 2; return 0; }
int nvmlDeviceGetHandleByIndex_v2(u32 index, long *gpu) { *gpu = index + 1; return state(*gpu, "handle"); }
int nvmlDeviceGetUUID(long gpu, char *text, u32 size) { snprintf(text, size, "GPU-%ldabc", gpu - 1); return 0; }
int nvmlDeviceGetTotalEccErrors(long gpu, u32 type, u32 counter, u64 *count) { *count = state(gpu, "ecc"); return 0; }
int nvmlEventSetCreate(long *set) { *set = 1; return 0; }
int nvmlDeviceRegisterEvents(long gpu, u64 types, long set) { registered |= gpu == FAULTY && types & 8; return 0; }

int nvmlDeviceGetCurrentClocksEventReasons(long gpu, u64 *reasons) { *reasons = state(gpu, "reasons"); return 0; }
int nvmlDeviceGetClockInfo(long gpu, u32 type, u32 *mhz) { *mhz = state(gpu, "clock"); return 0; }
int nvmlDeviceGetMaxClockInfo(long gpu, u32 type, u32 *mhz) { *mhz = 1980; return 0; }

int nvmlDeviceGetUtilizationRates(long gpu, u32 *rates) {
    while (state(gpu, "hang")) usleep(10000);
    rates[0] = 90;
    rates[1] = state(gpu, "traffic");
    return 0;
}

int nvmlDeviceGetMemoryInfo(long gpu, u64 *memory) {
    memory[0] = 80ULL << 30;
    memory[2] = state(gpu, "used");
    memory[1] = memory[0] - memory[2];
    return 0;
}

int nvmlDeviceGetRemappedRows(long gpu, u32 *corrected, u32 *uncorrected, u32 *pending, u32 *failed) {
    *failed = state(gpu, "remap");
    return gpu == FAULTY ? 0 : NOT_SUPPORTED;
}

int nvmlDeviceGetFieldValues(long gpu, int count, struct field *field) {
    field->result = gpu == FAULTY && field->id == 230 ? 0 : NOT_SUPPORTED;
    field->value = field->result ? 99 : state(gpu, "recovery");
    return 0;
}

int nvmlEventSetWait_v2(long set, struct event *event, u32 ms) {
    *event = (struct event){FAULTY, 8, state(FAULTY, "xid")};
    return registered && event->data ? unlink(path("xid")) : TIMEOUT;
}

// zlib's CRC-32, computed with carry-less multiplication on x86-64 processors that have it.
//
// A CRC is the remainder of the message, read as a polynomial over GF(2), modulo a fixed polynomial P. Adding a multiple
// of P does not change it. So the first 64 bytes can be replaced by a shorter equivalent and added to the next 64
// ("folding"), until one block and the tail are left. Those are processed bit by bit.

#include <cstddef>
#include <cstdint>

#if defined(__x86_64__)

#include <immintrin.h>

namespace {

constexpr size_t kLanes = 4;
constexpr size_t kBlock = kLanes * sizeof(__m128i);
constexpr size_t kPrefetch = 2048;  // the hardware prefetcher stops at page boundaries

// Polynomials are bit-reflected: the top bit is the coefficient of x^0.
constexpr uint32_t times_x(uint32_t value) { return (value >> 1) ^ (value & 1u ? 0xEDB88320u : 0u); }

constexpr uint32_t power_of_x(size_t exponent) {
  uint32_t value = 0x80000000u;
  while (exponent--) value = times_x(value);
  return value;
}

uint32_t update_bitwise(uint32_t state, const unsigned char* data, size_t size) {
  for (size_t at = 0; at < size; ++at) {
    state ^= data[at];
    for (int bit = 0; bit < 8; ++bit) state = times_x(state);
  }
  return state;
}

// Requires size >= kBlock.
__attribute__((target("pclmul"))) uint32_t update_folding(uint32_t state, const unsigned char* data, size_t size) {
  // A lane's low half precedes its high half by 64 bits. Reflected multiplication by a 32-bit factor adds 33 more.
  constexpr uint32_t low = power_of_x(8 * kBlock + 64 - 33), high = power_of_x(8 * kBlock - 33);
  const __m128i factors = _mm_set_epi64x(high, low);
  const auto* words = reinterpret_cast<const __m128i*>(data);
  __m128i lanes[kLanes];
  for (size_t lane = 0; lane < kLanes; ++lane) lanes[lane] = _mm_loadu_si128(words + lane);
  lanes[0] = _mm_xor_si128(lanes[0], _mm_cvtsi32_si128(static_cast<int>(state)));
  size_t at = kBlock;
  for (; at + kBlock <= size; at += kBlock) {
    if (at + kPrefetch < size) __builtin_prefetch(data + at + kPrefetch);
    words += kLanes;
#pragma GCC unroll 4
    for (size_t lane = 0; lane < kLanes; ++lane) {
      const __m128i folded = _mm_xor_si128(_mm_clmulepi64_si128(lanes[lane], factors, 0x00),
                                           _mm_clmulepi64_si128(lanes[lane], factors, 0x11));
      lanes[lane] = _mm_xor_si128(folded, _mm_loadu_si128(words + lane));
    }
  }
  unsigned char last[kBlock];
  for (size_t lane = 0; lane < kLanes; ++lane) _mm_storeu_si128(reinterpret_cast<__m128i*>(last) + lane, lanes[lane]);
  return update_bitwise(update_bitwise(0, last, kBlock), data + at, size - at);
}

}  // namespace

extern "C" int zrun_crc32_supported() { return __builtin_cpu_supports("pclmul") != 0; }

// Continues `crc` over `data`, like zlib's crc32().
extern "C" uint32_t zrun_crc32(uint32_t crc, const unsigned char* data, size_t size) {
  return ~(size < kBlock ? update_bitwise(~crc, data, size) : update_folding(~crc, data, size));
}

#else

extern "C" int zrun_crc32_supported() { return 0; }

#endif

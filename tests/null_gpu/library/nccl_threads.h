// What NCCL's own threads do beside the collectives, as far as /proc and the kernel's counters show it.
#pragma once
#include <netinet/in.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>

#include <atomic>
#include <random>
#include <set>

#include "gpu.h"

namespace null_gpu {

// The monitoring service (RAS), of which a process has one. It sends a message to each neighbour every second until
// the process ends. As in NCCL, its sockets lack O_CLOEXEC, and use send() and recv(), which /proc/PID/io misses.
class KeepAlives {
 public:
  KeepAlives() : listeners_{listen_on(0), listen_on(kClientPort)} {
    std::thread([this] { run(); }).detach();
  }

  // Returns 0 if there is no loopback interface.
  int port() const {
    sockaddr_in address{};
    socklen_t size = sizeof address;
    getsockname(listeners_[0], (sockaddr*)&address, &size);
    return ntohs(address.sin_port);
  }

  void connect_once(int port) {
    std::lock_guard lock(mutex_);
    if (!port || !dialled_.insert(port).second) return;
    const int link = socket(AF_INET, SOCK_STREAM, 0);
    const sockaddr_in address = loopback(port);
    if (connect(link, (const sockaddr*)&address, sizeof address)) close(link);
    else links_.insert(link);
  }

 private:
  static constexpr int kClientPort = 28028;  // where `ncclras` asks for the status; all local ranks share it
  static constexpr size_t kMessageBytes = 60;

  static sockaddr_in loopback(int port) { return {AF_INET, htons(port), {htonl(INADDR_LOOPBACK)}, {}}; }

  // Returns -1 on failure, which poll() skips. NCCL goes on without the service too.
  static int listen_on(int port) {
    const int listener = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0), is_shared = port != 0;
    setsockopt(listener, SOL_SOCKET, SO_REUSEPORT, &is_shared, sizeof is_shared);
    const sockaddr_in address = loopback(port);
    if (!bind(listener, (const sockaddr*)&address, sizeof address) && !listen(listener, 64)) return listener;
    close(listener);
    return -1;
  }

  void run() {
    char message[kMessageBytes] = {};
    for (double send_at = 0;;) {
      std::vector<pollfd> watched = {{listeners_[0], POLLIN, 0}, {listeners_[1], POLLIN, 0}};
      {
        std::lock_guard lock(mutex_);
        const bool is_due = now() >= send_at;
        if (is_due) send_at = now() + 1;
        for (int link : links_) {
          if (is_due) send(link, message, sizeof message, MSG_NOSIGNAL | MSG_DONTWAIT);
          watched.push_back({link, POLLIN, 0});
        }
      }
      ::poll(watched.data(), watched.size(), 1 + std::max(0, int(1000 * (send_at - now()))));

      std::lock_guard lock(mutex_);
      for (const pollfd& one : watched) {
        if (!one.revents) continue;
        if (!links_.contains(one.fd)) {
          const int link = accept(one.fd, nullptr, nullptr);
          if (link >= 0 && one.fd == listeners_[0]) links_.insert(link);
          else if (link >= 0) close(link);
        } else if (recv(one.fd, message, sizeof message, MSG_DONTWAIT) <= 0) {
          links_.erase(one.fd);
          close(one.fd);
        }
      }
    }
  }

  const int listeners_[2];
  std::mutex mutex_;
  std::set<int> links_, dialled_;
};

// Returns null if NCCL_RAS_ENABLE turns the service off.
inline KeepAlives* keep_alives() {
  static KeepAlives* service = setting("NCCL_RAS_ENABLE", 1) == 1 ? new KeepAlives : nullptr;
  return service;
}

// The proxy threads, here one set for the process. Two wait for requests, and wake up twice a second. Between nodes,
// a third drives the network, and spins for as long as an operation is unfinished.
inline std::atomic<int> unfinished_operations = 0;

inline void start_proxy() {
  static std::once_flag once;
  std::call_once(once, [] {
    // The requests come through a socket in the abstract namespace. NCCL has one for each communicator.
    sockaddr_un address{AF_UNIX};
    snprintf(address.sun_path + 1, sizeof address.sun_path - 1, "tmp/nccl-socket-0-%x", std::random_device()());
    bind(socket(AF_UNIX, SOCK_DGRAM, 0), (const sockaddr*)&address, sizeof address);
    for (int service = 0; service < 2; ++service) {
      std::thread([] {
        for (;;) ::poll(nullptr, 0, 500);
      }).detach();
    }
    if (!setting("NULL_GPU_NETWORK")) return;
    std::thread([] {
      for (;; std::this_thread::yield()) unfinished_operations.wait(0);
    }).detach();
  });
}

// Like `enqueue`. The operation counts as unfinished from the launch on, even while it waits behind a kernel.
inline void enqueue_with_proxy(cudaStream_t stream, Launch launch) {
  enqueue(stream, [=]() -> Operation {
    ++unfinished_operations;
    unfinished_operations.notify_one();
    return [operation = launch()] { return operation() && (--unfinished_operations, true); };
  });
}

}  // namespace null_gpu

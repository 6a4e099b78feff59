// Corrupts one value in each call of oneDNN's sgemm and in each large message between ranks, through LD_PRELOAD.
#include <dlfcn.h>
#include <sys/uio.h>

#include <cstdint>

extern "C" int dnnl_sgemm(char ta, char tb, int64_t m, int64_t n, int64_t k, float alpha, const float* a, int64_t lda,
                          const float* b, int64_t ldb, float beta, float* c, int64_t ldc) {
  const auto real = reinterpret_cast<decltype(&dnnl_sgemm)>(dlsym(RTLD_NEXT, "dnnl_sgemm"));
  const int status = real(ta, tb, m, n, k, alpha, a, lda, b, ldb, beta, c, ldc);
  c[(m - 1) * ldc + n - 1] += 0.5f;
  return status;
}

extern "C" int MPI_Isend(const void* data, int bytes, void* type, int to, int tag, void* comm, void* request) {
  const auto real = reinterpret_cast<decltype(&MPI_Isend)>(dlsym(RTLD_DEFAULT, "PMPI_Isend"));
  return real(data, bytes > 1024 ? bytes - 4 : bytes, type, to, tag, comm, request);
}

extern "C" ssize_t process_vm_readv(pid_t pid, const iovec* local, unsigned long count, const iovec* remote,
                                    unsigned long remote_count, unsigned long flags) noexcept {
  const auto real = reinterpret_cast<decltype(&process_vm_readv)>(dlsym(RTLD_NEXT, "process_vm_readv"));
  const ssize_t bytes = real(pid, local, count, remote, remote_count, flags);
  if (bytes > 1024) static_cast<char*>(local->iov_base)[bytes - 1] ^= 1;
  return bytes;
}

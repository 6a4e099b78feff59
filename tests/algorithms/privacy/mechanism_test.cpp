// The sensitivity and the noise of the mechanism, for records that no reader would produce.
#include "algorithms/privacy/mechanism.h"

#include <gtest/gtest.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cmath>

#include "engine/random.h"
#include "tools/app/summarize/confinement.h"

namespace agon {
namespace mechanism_test {

Request request_with(const std::vector<std::string>& assignments) {
  Settings settings = Request::default_settings();
  settings.read_toml(R"(data = {size = "4", channels = 1, classes = "a,b,c"}
                        privacy.unit = "group")",
                     "request");
  for (const std::string& assignment : assignments) settings.set(assignment);
  return Request::of(settings);
}

/// Returns `count` records with one random image each, and then one with `last`.
Records records_with(int64_t count, const std::vector<Sample>& last) {
  Records records;
  for (int64_t i = 0; i <= count; ++i) records.items[std::to_string(i)] = {i};
  records.read = [=](int64_t item) {
    if (item == count) return last;
    HostRandom random(item, RandomStream::kSynthetic);
    Sample sample{std::vector<float>(16), {}, static_cast<int32_t>(item % 3)};
    for (float& value : sample.x) value = static_cast<float>(random.normal() / 2);
    return std::vector{sample};
  };
  return records;
}

DataSummary summary_of(const Request& request, const Records& records) {
  return add_noise({.request = request}, sum_records(request, records));
}

double distance(const DataSummary& a, const DataSummary& b) {
  double squares = 0;
  for (size_t i = 0; i < a.values.size(); ++i) squares += std::pow(double{a.values[i]} - b.values[i], 2);
  return std::sqrt(squares);
}

TEST(Mechanism, OneRecordChangesTheSumsByAtMostOne) {
  for (const char* features : {"algorithm.features=fourier", "algorithm.features=quadratic"})
    for (const float value : {0.f, 1e-30f, 0.7f, 1e37f, INFINITY, NAN})
      for (const auto& [images, classes] : {std::pair{1, 1}, {300, 1}, {300, 3}}) {
        const Request request = request_with({features, "algorithm.frequencies=9"});
        std::vector<Sample> last;
        for (int i = 0; i < images; ++i) last.push_back({std::vector(16, value), {}, i % classes});
        const double change =
            distance(summary_of(request, records_with(5, last)), summary_of(request, records_with(5, {})));
        EXPECT_LE(change, 1 + 1e-6) << features << " " << value << " " << images;  // The values are floats.
        if (value < 1) {
          EXPECT_GT(change, classes == 1 ? 0.999 : 0.6) << "a smaller sensitivity would waste signal";
        }
      }
}

TEST(Mechanism, ARecordThatFailsContributesZero) {
  const Request request = request_with({});
  Records failing = records_with(20, {});
  failing.read = [read = failing.read](int64_t item) { return item == 20 ? throw std::bad_alloc() : read(item); };
  const RecordSums sums = sum_records(request, failing);
  EXPECT_EQ(sums.values, sum_records(request, records_with(20, {})).values);
  EXPECT_EQ(sums.records, 20);
  EXPECT_EQ(sums.left_out.size(), 1);
}

TEST(Mechanism, TheCountAndTheSumsTogetherSpendTheRequestsEpsilon) {
  constexpr int kDraws = 2000;
  const Request request = request_with({"privacy.epsilon=1", "algorithm.frequencies=2"});
  const RecordSums nothing{std::vector<int64_t>(DataSummary{request}.layout().size()), /*records=*/1000};
  double count_variance = 0, sum_variance = 0;
  for (int draw = 0; draw < kDraws; ++draw) {
    const DataSummary summary = add_noise({.request = request}, nothing);
    count_variance += std::pow(summary.records - 1000, 2) / kDraws;
    for (const float value : summary.values) sum_variance += value * value / kDraws / std::ssize(summary.values);
  }
  EXPECT_NEAR(std::sqrt(count_variance), 37.3, 4);
  EXPECT_NEAR(1 / std::sqrt(1 / count_variance + 1 / sum_variance), 3.7306, 0.06);  // dp-accounting
}

TEST(Confinement, NoAbiGivesASocket) {
  GTEST_FLAG_SET(death_test_style, "threadsafe");
  const auto sockets = [] {
    if (!app::forbid_sockets()) return -1;
    int count = socket(AF_INET, SOCK_STREAM, 0) >= 0;
#if defined(__x86_64__)
    count += syscall(0x40000000 | SYS_socket, AF_INET, SOCK_STREAM, 0) >= 0;
    int result = 359;  // socket() of i386
    asm volatile("int $0x80" : "+a"(result) : "b"(AF_INET), "c"(SOCK_STREAM), "d"(0) : "r8", "r9", "r10", "r11");
    count += result >= 0;
#endif
    return count;
  };
  // A kernel without the i386 ABI answers int 0x80 with SIGSEGV.
  const auto has_none = [](int status) { return status == 0 || (WIFSIGNALED(status) && WTERMSIG(status) == SIGSEGV); };
  EXPECT_EXIT(_exit(sockets()), has_none, "");
}

}  // namespace mechanism_test
}  // namespace agon

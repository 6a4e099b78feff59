#include "engine/sim/comm_stats.h"

#include <algorithm>
#include <cctype>
#include <nlohmann/json.hpp>

#include "kernels/error.h"

namespace agon {

namespace {

constexpr std::array kBuiltInKinds{MessageKind::kBatches,        MessageKind::kLabels,     MessageKind::kFeedback,
                                   MessageKind::kDiscriminators, MessageKind::kGenerators, MessageKind::kControl,
                                   MessageKind::kGradients,      MessageKind::kTeachers};

bool is_name_of_traffic(std::string_view text) {
  const auto is_plain = [](unsigned char c) { return std::isalnum(c) || c == ' ' || c == '_' || c == '-'; };
  return !text.empty() && text.size() <= MessageKind::kMaxLength && std::ranges::all_of(text, is_plain);
}

}  // namespace

MessageKind MessageKind::named(std::string_view name) {
  if (!is_name_of_traffic(name))
    fail(ErrorCode::kUsage,
         "expected a name of 1 to {} letters, digits, spaces, _ and - for a message, got \"{:.100}\"", kMaxLength,
         name);
  for (const MessageKind& kind : kBuiltInKinds)
    if (kind.name_.data() == name) return kind;
  return {kNamed, name};
}

MessageKind MessageKind::from_json(const UntrustedJson& saved) {
  if (saved.unchecked().is_string()) {
    if (const std::string text = saved.text(kMaxLength); is_name_of_traffic(text)) return named(text);
  } else {
    const int64_t number = saved.integer(0, kTeachers.number_);
    for (const MessageKind& kind : kBuiltInKinds)
      if (kind.number_ == number) return kind;
  }
  saved.reject("a kind of message");
}

nlohmann::json MessageKind::to_json() const {
  return number_ == kNamed ? nlohmann::json(name_.data()) : nlohmann::json(number_);
}

void CommStats::record(const Transfer& transfer) {
  const Traffic traffic{transfer.bytes, transfer.messages};
  entries_[{transfer.kind, transfer.from}].sent += traffic;
  entries_[{transfer.kind, transfer.to}].received += traffic;
}

void CommStats::record(const ComputeEvent& event) {
  for (const int64_t participant : *event.participants) {
    Work& work = work_[{event.network, participant}];
    work.flops += event.flops;
    work.steps += static_cast<double>(event.steps);
  }
}

void CommStats::add(const CommStats& other, int64_t times) {
  for (const auto& [key, counters] : other.entries_) {
    Counters& sum = entries_[key];
    sum.sent += {counters.sent.bytes * times, counters.sent.messages * times};
    sum.received += {counters.received.bytes * times, counters.received.messages * times};
  }
  add_flops(other, static_cast<double>(times));
}

void CommStats::add_flops(const CommStats& other, double times) {
  for (const auto& [key, work] : other.work_) {
    work_[key].flops += work.flops * times;
    work_[key].steps += work.steps * times;
  }
}

Traffic CommStats::total(MessageKind kind) const {
  Traffic all;
  for (const auto& [key, counters] : entries_)
    if (key.first == kind) all += counters.sent;
  return all;
}
Traffic CommStats::total() const {
  Traffic all;
  for (const auto& [key, counters] : entries_) all += counters.sent;
  return all;
}
Traffic CommStats::received(MessageKind kind, int64_t participant) const {
  const auto entry = entries_.find({kind, participant});
  return entry == entries_.end() ? Traffic{} : entry->second.received;
}
Traffic CommStats::sent(MessageKind kind, int64_t participant) const {
  const auto entry = entries_.find({kind, participant});
  return entry == entries_.end() ? Traffic{} : entry->second.sent;
}

int64_t CommStats::busiest_worker_bytes() const {
  std::map<int64_t, int64_t> moved;
  for (const auto& [key, counters] : entries_) moved[key.second] += counters.sent.bytes + counters.received.bytes;
  moved.erase(kServer);
  int64_t max = 0;
  for (const auto& [worker, bytes] : moved) max = std::max(max, bytes);
  return max;
}

double CommStats::flops() const {
  double sum = 0;
  for (const auto& [key, work] : work_) sum += work.flops;
  return sum;
}

double CommStats::flops(int64_t participant) const {
  double sum = 0;
  for (const auto& [key, work] : work_)
    if (key.second == participant) sum += work.flops;
  return sum;
}

double CommStats::busiest_worker_flops(const std::string& network) const {
  std::map<int64_t, double> done;
  for (const auto& [key, work] : work_)
    if (key.second != kServer && (network.empty() || key.first == network)) done[key.second] += work.flops;
  double max = 0;
  for (const auto& [worker, flops] : done) max = std::max(max, flops);
  return max;
}

CommStats::Work CommStats::work(const std::string& network, int64_t participant) const {
  const auto entry = work_.find({network, participant});
  return entry == work_.end() ? Work{} : entry->second;
}

nlohmann::json CommStats::to_json() const {
  nlohmann::json json = nlohmann::json::object();
  std::map<MessageKind, Traffic> totals;
  for (const auto& [key, counters] : entries_) totals[key.first] += counters.sent;
  for (const auto& [kind, traffic] : totals)
    if (traffic.messages > 0) json[name(kind)] = {{"bytes", traffic.bytes}, {"messages", traffic.messages}};
  return json;
}

nlohmann::json CommStats::entries_json() const {
  nlohmann::json messages = nlohmann::json::array();
  nlohmann::json work = nlohmann::json::array();
  for (const auto& [key, counters] : entries_)
    messages.push_back({key.first.to_json(), key.second, counters.sent.bytes, counters.sent.messages,
                        counters.received.bytes, counters.received.messages});
  for (const auto& [key, done] : work_) work.push_back({key.first, key.second, done.flops, done.steps});
  return {{"messages", messages}, {"work", work}, {"has_all_steps", has_all_steps_}};
}

void CommStats::restore(const UntrustedJson& entries, int64_t workers) {
  constexpr int64_t kKinds = kBuiltInKinds.size() + MessageKind::kMaxNames;
  constexpr int64_t kMaxNetworks = 64;
  // The sum of all counters must not overflow.
  const int64_t max = INT64_MAX / (4 * kKinds * (workers + 1));
  entries_.clear();
  work_.clear();
  has_all_steps_ = entries.contains("has_all_steps") && entries.at("has_all_steps").flag();
  for (const UntrustedJson& entry : entries.at("messages").list(0, kKinds * (workers + 1))) {
    const std::vector<UntrustedJson> fields = entry.list(6);  // kind, participant, sent (2), received (2)
    const Counters counters{.sent = {.bytes = fields[2].integer(0, max), .messages = fields[3].integer(0, max)},
                            .received = {.bytes = fields[4].integer(0, max), .messages = fields[5].integer(0, max)}};
    const MessageKind kind = MessageKind::from_json(fields[0]);
    const int64_t participant = fields[1].integer(kServer, workers - 1);
    entries_[{kind, participant}] = counters;
  }
  for (const UntrustedJson& entry : entries.at("work").list(0, kMaxNetworks * (workers + 1))) {
    const std::vector<UntrustedJson> fields = entry.list(3, 4);  // network, participant, FLOPs and, if counted, steps
    work_[{fields[0].text(100), fields[1].integer(kServer, workers - 1)}] = {
        fields[2].number(0, 1e30), fields.size() > 3 ? fields[3].number(0, 1e15) : 0};
  }
}

}  // namespace agon

#pragma once

#include <grpcpp/generic/async_generic_service.h>
#include <grpcpp/server.h>

#include <atomic>
#include <condition_variable>
#include <map>
#include <set>
#include <thread>

#include "engine/comm/grpc/stream.h"
#include "engine/comm/rendezvous.h"

namespace agon {

/// In the first process: receives the others, passes on the data between them, and decides in which order all of them
/// hear of everything else. One thread does that; data are passed on by gRPC's threads.
class Coordinator final : public grpc::CallbackGenericService {
 public:
  /// Who takes part, or would like to.
  struct Guest {
    std::shared_ptr<Sink> outlet;
    std::string place, certified;  ///< its address, and the name in its certificate
    std::string name;
    std::atomic<int> rank = -1;
    std::atomic<Time::time_point> heard = Time::now(), spoke = Time::now();  ///< anything; data for others
    std::atomic<Time::time_point> fed = Time::now();                         ///< data from others were passed on to it
    std::atomic<bool> left = false;                                          ///< its stream has ended
    Time::time_point missed;                                                 ///< see tell_who_is_waited_for()
    const Time::time_point came = Time::now();
    int64_t ready = -1, at = -1;  ///< of kReady and kAt
    int64_t pace = 0;             ///< of kPace
    bool met = true;              ///< false: came back, and the others may not know yet
  };

  /// `first` is the end of the process that the hub is in. It is told that the run begins, or why it cannot. Throws
  /// Error(kUsage) if the port cannot be opened.
  Coordinator(const Address& address, int sites, OnJoin on_join, OnLeave on_leave, int late,
              const std::vector<std::string>& known, std::shared_ptr<Sink> first);
  ~Coordinator() override;

  /// A frame of a guest, or an empty one when no more will come. May be called from any thread.
  void hear(const std::shared_ptr<Guest>& guest, grpc::ByteBuffer frame);
  const std::shared_ptr<Guest>& first() const { return first_; }
  bool is_alone();  ///< all others have left
  /// From now on the run goes on without those who are lost.
  void watch(Seconds deadline) { deadline_ = deadline, watched_ = true; }

 private:
  struct Envelope {
    std::shared_ptr<Guest> from;
    grpc::ByteBuffer frame;
  };

  grpc::ServerGenericBidiReactor* CreateReactor(grpc::GenericCallbackServerContext* context) override;
  void work();
  void read(const Envelope& letter);
  void beat();
  void receive(const std::shared_ptr<Guest>& guest, const Header& header, const std::string& text);
  void drop(const std::shared_ptr<Guest>& guest, const std::string& why);
  void forget(const std::shared_ptr<Guest>& guest);
  void tell_who_is_waited_for();
  void refuse(const std::shared_ptr<Guest>& guest, const std::string& why, ErrorCode fault = ErrorCode::kUsage);
  void begin();
  void remove_worker(const std::shared_ptr<Guest>& guest, const std::string& why);
  void settle_questions();
  void keep_pace();
  std::vector<int> take_back();
  std::vector<int32_t> absent() const;
  void tell_all(const Header& header);
  [[noreturn]] void abort(int exit_code);

  const size_t sites_, late_;
  const bool certifies_;  // everybody has a certificate
  const bool open_;       // to other machines
  const bool launched_;   // see Address
  const Seconds timeout_;
  const OnJoin on_join_;
  const OnLeave on_leave_;
  const std::shared_ptr<Guest> first_;
  std::atomic<Seconds> deadline_;
  std::atomic<bool> watched_ = false;

  // Of the hub's own thread.
  std::set<std::shared_ptr<Guest>> strangers_;             // who have not said yet who they are
  std::map<std::string, std::shared_ptr<Guest>> waiting_;  // until the run begins, or they are taken back; by name
  std::set<std::string> expected_;                         // to take part, from the beginning or later
  std::map<std::string, int> ranks_;                       // by name, of those that have ever taken part
  Time::time_point last_came_ = Time::now();
  Time::time_point woke_;     // when this process went on after a standstill
  bool stood_still_ = false;  // for longer than the others wait
  int64_t losses_ = 0, agreed_ = -1, wish_ = 0, slowest_ = 0;
  bool asks_ = false, all_ready_ = false, done_ = false;

  std::mutex mutex_;
  std::condition_variable news_;
  std::deque<Envelope> letters_;
  std::vector<std::shared_ptr<Guest>> members_;  // by rank; empty places are lost
  bool ends_ = false;
  std::unique_ptr<grpc::Server> server_;
  std::thread thread_;
};

}  // namespace agon

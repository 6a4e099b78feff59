#include "tools/app/share.h"

#include <algorithm>
#include <nlohmann/json.hpp>
#include <set>

#include "algorithms/train/provenance.h"
#include "engine/io/files.h"
#include "engine/io/model_hub.h"
#include "engine/io/untrusted_json.h"
#include "engine/text.h"
#include "tools/app/continuation.h"
#include "tools/app/sites.h"
#include "tools/app/summaries.h"

namespace agon::app {

void share_generator(const ServeArguments& arguments, const Frontend& frontend) {
  const std::string& run = arguments.out;
  if (run.empty()) fail(ErrorCode::kUsage, "--share expects the run's folder as --out");
  check_served_run(run, "--share");
  const std::string file = run + "/generator.safetensors", generator = read_text(file);
  const UntrustedJson summary = UntrustedJson::parse(read_text(run + "/summary.json"), run + "/summary.json");
  const GeneratorOffer offer{.run_id = served_run_id(run),
                             .hash = sha256_of(std::as_bytes(std::span(generator))),
                             .bytes = std::ssize(generator),
                             .iterations = summary.at("iterations").count(),
                             .interrupted = folder_state(run) != FolderState::kFinished};
  std::set<std::string> members;
  for (const Site& site : served_sites(run)) members.insert(site.metadata.site);
  for (const UntrustedJson& event : summary.at("events").list(0, UntrustedJson::kMaxCount))
    if (event.at("kind").text(100) == "removed" && event.contains("site")) members.erase(event.at("site").text(1000));
  if (!arguments.allow.empty())
    std::erase_if(members, [&](const std::string& name) { return std::ranges::count(arguments.allow, name) == 0; });
  if (members.empty()) fail(ErrorCode::kUsage, "--allow names no site of the run in {}", run);

  Address address = parse_address(arguments.listen, arguments.credentials);
  address.log = AuditLog(run + "/" + kAuditLogFile);
  address.log.write("share", {{"listen", arguments.listen}, {"sha256", offer.hash}, {"allow", members}});
  address.log.check();
  const auto on_join = [&](const JoinRequest& request) {
    if (!members.contains(request.name))
      fail(ErrorCode::kUsage, "the run has ended, and the server does not share its generator with site {}; {}",
           request.name, kContinueAdvice);
    if (request.participates) return offer.to_json();
    const std::optional<ModelRequest> wanted = ModelRequest::from_json(request.metadata);
    if (!wanted || wanted->hash != offer.hash || wanted->part * kModelPartBytes >= offer.bytes)
      fail(ErrorCode::kUsage, "the run has ended; run agon join without --check to receive its generator");
    if ((wanted->part + 1) * kModelPartBytes >= offer.bytes) {
      address.log.write("shared", {{"peer", request.name}, {"sha256", offer.hash}});
      if (!arguments.quiet) frontend.print("agon: sent the generator to site {}\n", request.name);
    }
    return generator.substr(wanted->part * kModelPartBytes, kModelPartBytes);
  };
  if (!arguments.quiet)
    frontend.print("agon: sharing {} with {} at {} (press Ctrl-C to stop)\n", file,
                   format_list({members.begin(), members.end()}), arguments.listen);
  open_server(address, static_cast<int>(members.size()) + 1, on_join);  // One slot stays free, so no run starts.
}

void fetch_generator(const GeneratorOffer& offer, const std::function<std::string(const ModelRequest&)>& request,
                     const DatasetMetadata& site, const std::string& folder) {
  AtomicFileGroup draft(folder);
  const std::string path = draft.path("generator.safetensors");
  write_atomically(path, [&](AtomicFile& file) {
    for (int64_t part = 0; part * kModelPartBytes < offer.bytes; ++part) {
      const std::string bytes = request({offer.hash, part});
      if (const int64_t size = std::min(kModelPartBytes, offer.bytes - part * kModelPartBytes);
          std::ssize(bytes) != size)
        throw InvalidState(fmt::format("expected {} bytes of the generator, got {}", size, bytes.size()));
      file.write(bytes.data(), bytes.size());
    }
  });
  try {
    if (sha256_of(MappedFile(path).bytes()) != offer.hash) fail(ErrorCode::kData, "its hash is not the announced one");
    const GeneratorSpec spec = Generator::open(open_device("cpu", 1), path).spec();
    Provenance::parse(spec.provenance, "the generator");
    if (spec.sample.size() != site.channels * site.height * site.width)
      fail(ErrorCode::kData, "its samples are {}, unlike this site's", spec.sample.text());
  } catch (const Error& error) {
    throw InvalidState(fmt::format("expected a valid generator, got another file ({:.300})", error.what()));
  }
  draft.commit();
}

}  // namespace agon::app

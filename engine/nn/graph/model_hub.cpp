#include "engine/nn/graph/model_hub.h"

#include <algorithm>
#include <filesystem>

#include "engine/nn/graph/download_error.h"
#include "engine/parts.h"

namespace agon {
namespace {

constinit std::optional<ModelHub> registered_hub;

const ModelHub& model_hub() {
  if (!registered_hub) fail_without_part(Part::kPretrained, "loading a pretrained model");
  return *registered_hub;
}

}  // namespace

ModelHubRegistration::ModelHubRegistration(const ModelHub& hub) { registered_hub = hub; }

bool is_hub_name(const std::string& name) {
  const auto is_allowed = [](unsigned char c) {
    return std::isalnum(c) || c == '-' || c == '_' || c == '.' || c == '/';
  };
  const size_t slash = name.find('/');
  return std::count(name.begin(), name.end(), '/') == 1 && std::all_of(name.begin(), name.end(), is_allowed) &&
         std::isalnum(static_cast<unsigned char>(name[0])) && std::isalnum(static_cast<unsigned char>(name[slash + 1]));
}

bool is_model_name(const std::string& name) {
  std::error_code ignored;
  return std::filesystem::is_directory(name, ignored) ||
         (is_hub_name(name) && !name.ends_with(".safetensors") && !std::filesystem::exists(name, ignored));
}

ModelFiles find_model(const std::string& name) { return model_hub().find_model(name, /*downloads_unpinned=*/false); }

ModelFiles download_model(const std::string& name) { return model_hub().find_model(name, /*downloads_unpinned=*/true); }

std::string model_problem(const std::string& name) try {
  find_model(name);
  return "";
} catch (const DownloadError& error) {
  if (error.is_offline()) return error.what();
  throw DownloadError(fmt::format("{}. To continue without this model, set HF_HUB_OFFLINE=1", error.what()),
                      /*is_offline=*/false);
} catch (const Error& error) {
  if (registered_hub) throw;
  return error.what();
}

std::vector<std::string> pinned_models() {
  return registered_hub ? registered_hub->pinned_models() : std::vector<std::string>{};
}

std::string read_model_part(const std::string& hash, int64_t part) { return model_hub().read_model_part(hash, part); }

void set_model_source(ModelSource source) {
  if (registered_hub) registered_hub->set_model_source(std::move(source));
}

}  // namespace agon

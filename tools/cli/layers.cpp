// agon layers: describes the registered layers, losses, penalties, optimizers and schedules.
#include "tools/cli/layers.h"

#include <CLI/CLI.hpp>
#include <algorithm>
#include <memory>
#include <set>

#include "algorithms/core/options.h"
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/text.h"
#include "tools/cli/commands.h"
#include "tools/cli/terminal.h"

namespace agon::cli {

const std::vector<KeyEquivalents>& torch_equivalents() {
  const auto terms = [](const std::set<TermKind::Role>& roles, const std::vector<std::string>& keys) {
    std::vector<TorchEquivalent> values;
    for (const auto& [name, kind] : detail::term_kinds())
      if (roles.contains(kind.role)) values.push_back({name, keys, kind.torch, kind.description});
    return values;
  };
  static const std::vector<KeyEquivalents> list = {
      {"gan.loss", terms({TermKind::Role::kAdversarial}, {})},
      {"discriminator.penalty",
       terms({TermKind::Role::kPenalty}, {"discriminator.penalty_weight", "discriminator.penalty_every"})},
      {"gan.terms", terms({TermKind::Role::kClassifier, TermKind::Role::kGenerator}, {})},
      {"generator.optimizer",
       {{"adam",
         {"generator.learning_rate", "generator.beta1", "generator.beta2", "generator.epsilon"},
         "torch.optim.Adam(G.parameters(), lr=2e-4, betas=(0.5, 0.999), eps=1e-8)"},
        {"sgd", {"generator.learning_rate"}, "torch.optim.SGD(G.parameters(), lr=2e-4)"},
        {"rmsprop",
         {"generator.learning_rate", "generator.epsilon"},
         "torch.optim.RMSprop(G.parameters(), lr=2e-4, alpha=0.99, eps=1e-8)"}}},
      {"generator.schedule",
       {{"constant", {}, "no scheduler"},
        {"linear",
         {},
         "torch.optim.lr_scheduler.LinearLR(optimizer, start_factor=1, end_factor=0, total_iters=iterations)"},
        {"cosine", {}, "torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=iterations)"}}}};
  return list;
}

Settings::Option run_option(const std::string& key) {
  const std::vector<Settings::Option> options = detail::run_options();
  return *std::find_if(options.begin(), options.end(), [&](const auto& option) { return option.key == key; });
}

namespace {

/// Prints one line for each layer, and then the possible values of the keys in torch_equivalents().
void list_layers() {
  for (const auto& [name, kind] : layer_kinds()) print_stdout("{:<25} {}\n", name, kind.description);
  for (const auto& [key, values] : torch_equivalents()) {
    const Settings::Option option = run_option(key);
    std::vector<std::string> names;
    for (const TorchEquivalent& value : values) names.push_back(value.name);
    print_stdout("\n{} = {}\n  {}\n", key, format_list(option.choices.empty() ? names : option.choices),
                 option.description);
  }
  print_stdout("\n`agon layers NAME` describes one of these, with an example and its PyTorch equivalent.\n");
}

/// Prints every layer, loss, penalty, optimizer and schedule called `name`. There can be several: "linear" is both a
/// layer and a schedule. Throws Error(kUsage) if there is none.
void describe_layer(const std::string& name) {
  std::vector<std::string> names;
  for (const auto& [known, kind] : layer_kinds()) {
    names.push_back(known);
    if (known == name)
      print_stdout("{}: {}\n  example  {}\n  PyTorch  {}\n", name, kind.description, kind.example, kind.torch);
  }
  for (const auto& [key, values] : torch_equivalents())
    for (const TorchEquivalent& value : values) {
      names.emplace_back(value.name);
      if (value.name != name) continue;
      print_stdout("{} is a value of {}: {}\n  example  --set {}={}\n", name, key,
                   value.description.empty() ? run_option(key).description : value.description, key,
                   key == "gan.terms" ? fmt::format("'[\"{} 1.0\"]'", name) : name);
      for (const std::string& other : value.keys)
        print_stdout("  related  {} = {}: {}\n", other, run_option(other).value, run_option(other).description);
      print_stdout("  PyTorch  {}\n", value.torch);
    }
  if (!std::ranges::contains(names, name))
    fail(ErrorCode::kUsage, "unknown layer, loss, penalty, optimizer or schedule \"{}\"; did you mean \"{}\"?", name,
         nearest(name, names));
}

void add_layers(CLI::App& program) {
  const auto name = std::make_shared<std::string>();
  CLI::App* command =
      program.add_subcommand("layers", "List layers, losses, penalties, optimizers and schedules, or describe one");
  command->add_option("NAME", *name, "Layer, loss, penalty, optimizer or schedule to describe");
  command->footer("Examples:\n  agon layers conv2d\n  agon layers wgan-gp");
  command->callback([name] { name->empty() ? list_layers() : describe_layer(*name); });
}

const CommandRegistration kLayersCommand("layers", add_layers);

}  // namespace
}  // namespace agon::cli

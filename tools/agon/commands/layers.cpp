// agon layers: what networks and games are made of, from the registrations themselves.
#include <CLI/CLI.hpp>
#include <algorithm>
#include <memory>

#include "algorithms/core/options.h"
#include "engine/nn/layer.h"
#include "engine/text.h"
#include "tools/agon/commands/commands.h"

namespace agon::cli {
namespace {

/// A word that a key takes: the keys that belong to it, and what it is in PyTorch.
struct Word {
  const char* name;
  std::vector<std::string> keys;
  std::string torch;
};
/// Keys with a choice, beside the layers. Both players have the generator's keys.
const std::vector<std::pair<std::string, std::vector<Word>>>& choices() {
  static const std::string d_loss = "d_loss = softplus(-D(real)).mean() + softplus(D(fake)).mean(); ";
  static const auto slope = [](const std::string& x) {
    return "torch.autograd.grad(D(" + x + ").sum(), " + x + ", create_graph=True)[0]";
  };
  static const auto squared = [](const std::string& x) {
    return " weight / 2 * " + slope(x) + ".flatten(1).square().sum(1).mean()";
  };
  static const std::vector<std::string> weighed = {"discriminator.penalty_weight", "discriminator.penalty_every"};
  static const std::vector<std::pair<std::string, std::vector<Word>>> list = {
      {"gan.loss",
       {{"non-saturating", {}, d_loss + "g_loss = softplus(-D(fake)).mean()"},
        {"minimax", {}, d_loss + "g_loss = -softplus(D(fake)).mean()"},
        {"least-squares",
         {},
         "d_loss = ((D(real) - 1) ** 2).mean() / 2 + (D(fake) ** 2).mean() / 2; "
         "g_loss = ((D(fake) - 1) ** 2).mean() / 2"},
        {"hinge", {}, "d_loss = relu(1 - D(real)).mean() + relu(1 + D(fake)).mean(); g_loss = -D(fake).mean()"},
        {"wasserstein",
         {"discriminator.weight_clip"},
         "d_loss = D(fake).mean() - D(real).mean(); g_loss = -D(fake).mean()"},
        {"relativistic",
         {},
         "d_loss = softplus(D(fake) - D(real)).mean(); g_loss = softplus(D(real) - D(fake)).mean()"}}},
      {"discriminator.penalty",
       {{"none", {}, "d_loss as it is"},
        {"r1", weighed, "real.requires_grad_(); d_loss +=" + squared("real")},
        {"r2", weighed, "fake.requires_grad_(); d_loss +=" + squared("fake")},
        {"r1r2", weighed, "r1 and r2: d_loss +=" + squared("real") + " +" + squared("fake")},
        {"wgan-gp", weighed,
         "x = torch.lerp(fake, real, torch.rand(b, 1, 1, 1)).requires_grad_(); d_loss += weight * (" + slope("x") +
             ".flatten(1).norm(dim=1) - 1).square().mean()"}}},
      {"generator.optimizer",
       {{"adam",
         {"generator.learning_rate", "generator.beta1", "generator.beta2", "generator.epsilon"},
         "torch.optim.Adam(G.parameters(), lr=2e-4, betas=(0.5, 0.999), eps=1e-8)"},
        {"sgd", {"generator.learning_rate", "generator.momentum"}, "torch.optim.SGD(G.parameters(), lr=2e-4)"},
        {"rmsprop",
         {"generator.learning_rate", "generator.epsilon"},
         "torch.optim.RMSprop(G.parameters(), lr=2e-4, alpha=0.99, eps=1e-8)"}}},
      {"generator.schedule",
       {{"constant", {"generator.warmup"}, "no scheduler"},
        {"linear",
         {"generator.warmup"},
         "torch.optim.lr_scheduler.LinearLR(optimizer, start_factor=1, end_factor=0, total_iters=iterations)"},
        {"cosine", {"generator.warmup"}, "torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=iterations)"}}}};
  return list;
}

Settings::Option option_of(const std::string& key) {
  const std::vector<Settings::Option> options = run_options();
  return *std::find_if(options.begin(), options.end(), [&](const auto& option) { return option.key == key; });
}

void list_layers() {
  for (const auto& [name, kind] : layer_kinds()) fmt::print("{:<25} {}\n", name, kind.description);
  for (const auto& [key, words] : choices()) {
    const Settings::Option option = option_of(key);
    fmt::print("\n{} = {}\n  {}\n", key, listed(option.choices), option.description);
  }
  fmt::print("\n`agon layers NAME` explains one of these, with an example and what it is in PyTorch.\n");
}

void explain(const std::string& name) {
  std::vector<std::string> names;
  for (const auto& [known, kind] : layer_kinds()) {
    if (known == name)
      return fmt::print("{}: {}\n  in a list of layers  {}\n  in PyTorch           {}\n", name, kind.description,
                        kind.example, kind.torch);
    names.push_back(known);
  }
  for (const auto& [key, words] : choices())
    for (const Word& word : words) {
      if (word.name == name) {
        fmt::print("{}, of {}: {}\n  as a setting  --set {}={}\n", name, key, option_of(key).description, key, name);
        for (const std::string& other : word.keys)
          fmt::print("  goes with     {} = {}: {}\n", other, option_of(other).value, option_of(other).description);
        return fmt::print("  in PyTorch    {}\n", word.torch);
      }
      names.emplace_back(word.name);
    }
  fail(ErrorCode::kUsage, "nothing here is called \"{}\"; did you mean \"{}\"?", name, nearest(name, names));
}

}  // namespace

void add_layers(CLI::App& program) {
  const auto name = std::make_shared<std::string>();
  CLI::App* command = program.add_subcommand(
      "layers", "Lists layers, losses, penalties, optimizers and schedules; with a name, explains one");
  command->add_option("NAME", *name, "What to explain");
  command->footer("Examples:\n  agon layers conv2d\n  agon layers wgan-gp");
  command->callback([name] { name->empty() ? list_layers() : explain(*name); });
}

}  // namespace agon::cli

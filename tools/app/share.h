// Gives the generator of a run that has ended to the sites that missed it (agon serve --share).
#pragma once

#include <functional>
#include <string>

#include "tools/app/registration.h"
#include "tools/app/serve.h"

namespace agon::app {

/// Listens until the process is ended, and sends the generator in `arguments.out` to each site of that run that joins.
/// Throws Error(kUsage) if there is no such run, or if the port cannot be opened.
void share_generator(const ServeArguments& arguments, const Frontend& frontend);

/// Downloads the generator of `offer` with `request`, and saves it as generator.safetensors in `folder`. Keeps an
/// existing file and throws Error(kData) unless it is an intact generator for samples like those of `site`.
void fetch_generator(const GeneratorOffer& offer, const std::function<std::string(const ModelRequest&)>& request,
                     const DatasetMetadata& site, const std::string& folder);

}  // namespace agon::app

// The import rules of src, which `npm run check:layers` checks. docs/decisions/0001-layers.md gives the reasons.
import { getAvailableTranspilers } from "dependency-cruiser"

if (!getAvailableTranspilers().some(({ available, name }) => name === "typescript" && available)) {
  throw new Error("dependency-cruiser found no compiler API and would skip every file. Use npm run check:layers.")
}

/** The folders of src/internal, lowest first, each with the public modules that belong to its layer. */
const LAYERS = {
  base: ["Tuple"],
  backend: ["Backend", "BackendError", "MemoryBackend", "SqliteBackend", "FoundationDbBackend"],
  // PostgresBackend is here because its transactWith runs transactions.
  store: ["Transaction", "Tenant", "PostgresBackend"],
  queue: ["DgenQueue"],
  jobs: ["Jobs"],
  server: ["DgenServer", "DgenClient", "Protocol", "StateCodec"],
  workflows: ["DgenWorkflow"],
  adapters: ["DgenProxy", "DgenProxyServer", "DgenPersistence", "promise"],
  tools: ["Admin", "Dashboard", "Deployment", "testing", "driver", "index"]
}

const layers = Object.keys(LAYERS)
const pathsOf = (layer) => [`^src/internal/${layer}/`, `^src/(${LAYERS[layer].join("|")})(\\.ts$|/)`]

const rules = [
  ...layers.slice(0, -1).map((layer, index) => ({
    name: `${layer}-imports-downward`,
    comment: `The ${layer} layer may not import from ${layers.slice(index + 1).join(", ")}. Move the shared code down.`,
    from: { path: pathsOf(layer) },
    to: { path: layers.slice(index + 1).flatMap(pathsOf) }
  })),
  {
    name: "no-cycles",
    comment: "Modules may not import each other, not even for types. Move what they share into a third module.",
    from: {},
    to: { circular: true }
  },
  {
    name: "every-module-has-a-layer",
    comment: "Move the file into the folder of a layer. If it is a new public module, add it to LAYERS.",
    from: {},
    // A rule about modules needs a condition on their dependents. This is the widest that the tool accepts.
    module: { path: "^src/", pathNot: layers.flatMap(pathsOf), numberOfDependentsLessThan: 100 }
  },
  {
    name: "no-self-import",
    comment: "Import the library's own modules from src, by a relative path and not by the package's name.",
    from: {},
    to: { pathNot: ["^src/", "node_modules/", "^foundationdb$"], dependencyTypesNot: ["core"] }
  }
]

export default {
  forbidden: rules.map((rule) => ({ ...rule, severity: "error" })),
  options: {
    parser: "tsc",
    tsPreCompilationDeps: true,
    doNotFollow: { path: "^(?!src/)" },
    enhancedResolveOptions: { exportsFields: ["exports"], conditionNames: ["import", "node", "default"] }
  }
}

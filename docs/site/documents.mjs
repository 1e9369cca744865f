// Finds the Markdown documents that become pages, and assigns each a route and a place in the sidebar.
import { globSync } from "node:fs"
import { posix, sep } from "node:path"
import { read, root } from "./project.mjs"

/** The numbered lists of docs/README.md, with their headings. */
const READING_PATHS = [...read("docs/README.md").matchAll(/^## (.+)\n\n((?:\d+\. .+\n)+)/gm)].map(([, text, list]) => ({
  text,
  files: [...list.matchAll(/\]\((.+?)\)/g)].map(([, link]) => `docs/${link}`)
}))

/**
 * A section lists its `files` first, followed by the other documents in its `folder`. A document in no section's folder
 * goes to the internals, so the sidebar cannot omit a page.
 */
const SECTIONS = [
  { text: "Getting started", files: ["README.md", "examples/README.md", "docs/README.md"] },
  ...READING_PATHS,
  { text: "Guides", folder: "docs/guides/" },
  { text: "How-to guides", folder: "docs/how-to/" },
  { text: "Operations", folder: "docs/operations/" },
  { text: "Reference", folder: "docs/reference/", files: ["CHANGELOG.md", "AGENTS.md"] },
  {
    text: "Internals",
    folder: "docs/internals/",
    files: ["ARCHITECTURE.md", "CONTRIBUTING.md", ".github/SECURITY.md"]
  },
  { text: "Decision records", folder: "docs/decisions/", collapsed: true }
]

/** Sidebar titles of the documents whose first heading would be unclear there. */
const TITLES = { "README.md": "Introduction", "docs/README.md": "All pages", "AGENTS.md": "Notes for coding agents" }

/** The route `index` belongs to the home page. */
const ROUTES = {
  "README.md": "introduction",
  "docs/README.md": "contents",
  "examples/README.md": "examples",
  ".github/SECURITY.md": "security"
}

const sectionOf = (file) =>
  SECTIONS.find(({ files }) => files?.includes(file)) ??
    SECTIONS.filter(({ folder }) => folder !== undefined && file.startsWith(folder))
      .sort((a, b) => b.folder.length - a.folder.length)[0] ??
    SECTIONS.find(({ text }) => text === "Internals")

const routeOf = (file) => ROUTES[file] ?? file.replace(/^docs\/|\.md$/g, "").toLowerCase()

/** Returns the documents in alphabetical order. `file` is relative to the repository. */
export const findDocuments = () =>
  globSync(["*.md", "docs/**/*.md", "examples/README.md", ".github/SECURITY.md"], {
    cwd: root,
    exclude: ["docs/site", "docs/api-report.md"]
  })
    .map((file) => file.replaceAll(sep, "/"))
    .sort()
    .map((file) => ({
      file,
      route: routeOf(file),
      title: TITLES[file] ?? /^# (.+)$/m.exec(read(file))?.[1].replaceAll("`", "") ?? file
    }))

/** Within a folder, documents follow the reading order of llms.txt. The ones that it does not mention come last. */
export const documentSidebar = (documents) => {
  const index = read("docs/llms.txt")
  return SECTIONS.map((section) => {
    const { collapsed = false, files = [], text } = section
    const rank = ({ file }) => {
      if (files.includes(file)) return files.indexOf(file) - files.length
      const position = index.indexOf(`(${posix.relative("docs", file)})`)
      return position === -1 ? index.length : position
    }
    const items = documents.filter(({ file }) => sectionOf(file) === section).sort((a, b) => rank(a) - rank(b))
    return { text, collapsed, items: items.map(({ route, title }) => ({ text: title, link: `/${route}` })) }
  }).filter(({ items }) => items.length > 0)
}

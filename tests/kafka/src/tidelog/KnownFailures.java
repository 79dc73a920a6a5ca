package tidelog;

import java.io.IOException;
import java.nio.file.*;
import java.util.*;
import java.util.regex.Pattern;

/** The tests that must fail, and how. known-failures.txt describes its format. */
record KnownFailures(List<Entry> entries) {
    record Entry(String kind, Pattern test, Pattern failure, boolean mayPass) {
        /** A failed node is never hidden by another failure of its test, unless the entry expects just that. */
        boolean explains(Throwable thrown) {
            var ofNodes = Arrays.stream(thrown.getSuppressed()).filter(it -> it instanceof Cluster.NodeFailure);
            return matches(thrown) && ofNodes.allMatch(this::matches);
        }

        private boolean matches(Throwable thrown) { return failure.matcher(Runner.oneLine(thrown)).find(); }
    }

    static KnownFailures read(Path file) throws IOException {
        List<Entry> entries = new ArrayList<>();
        String kind = null;
        for (String line : Files.readAllLines(file)) {
            if (line.isBlank() || line.startsWith("#")) continue;
            if (!line.startsWith(" ")) {
                kind = line.split(":")[0];
                continue;
            }
            String[] patterns = line.strip().split(" +", 2);
            if (kind == null || patterns.length < 2)
                throw new IOException(file + " needs a reason, and then two patterns, for: " + line);
            entries.add(new Entry(kind, Pattern.compile(patterns[0]), Pattern.compile(patterns[1]), kind.equals("timing")));
        }
        return new KnownFailures(entries);
    }

    Optional<Entry> find(String test) {
        return entries.stream().filter(entry -> entry.test.matcher(test).matches()).findFirst();
    }
}

package tidelog;

import java.io.*;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.nio.charset.StandardCharsets;
import java.nio.file.*;
import java.util.*;
import java.util.concurrent.*;
import java.util.jar.JarFile;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import org.junit.platform.engine.TestExecutionResult;
import org.junit.platform.engine.discovery.DiscoverySelectors;
import org.junit.platform.launcher.*;
import org.junit.platform.launcher.core.*;

/**
 * Runs the cluster tests in some jars, and compares their results with the known failures.
 * Arguments: the list of known failures, a pattern that selects tests by Class.method, and the jars.
 */
public final class Runner {
    static final Path OUT = Path.of(System.getProperty("out"));
    private static final PrintStream CONSOLE = System.out;
    private static final int JOBS = 3;
    /** Replaces the tests' own limit of a minute, which a busy machine exceeds. */
    private static final int TIMEOUT_SECONDS = 180;
    private static final String PASSED = "passed", FAILED = "FAILED";
    private static final ScheduledExecutorService TIMER = Executors.newScheduledThreadPool(1);

    private final KnownFailures known;
    /** Each test's verdict: passed, FAILED, or the kind of its known failure. */
    private final Map<Test, String> verdicts = new ConcurrentHashMap<>();

    private record Test(Class<?> type, Method method) {
        String name() { return type.getSimpleName() + "." + method.getName(); }
    }

    private Runner(KnownFailures known) { this.known = known; }

    public static void main(String[] arguments) throws Exception {
        Runtime.getRuntime().addShutdownHook(
            new Thread(() -> ProcessHandle.current().children().forEach(ProcessHandle::destroyForcibly)));
        Thread.setDefaultUncaughtExceptionHandler((thread, e) -> {
            e.printStackTrace(thread.getName().equals("main") ? CONSOLE : System.err);
            if (thread.getName().equals("main")) System.exit(2);
        });
        PrintStream output = new PrintStream(OUT.resolve("output.txt").toFile());
        System.setOut(output);
        System.setErr(output);

        Runner runner = new Runner(KnownFailures.read(Path.of(arguments[0])));
        List<Test> tests = new ArrayList<>();
        for (String jar : Arrays.copyOfRange(arguments, 2, arguments.length)) tests.addAll(findTests(jar));
        var used = tests.stream().flatMap(test -> runner.known.find(test.name()).stream()).toList();
        var unused = runner.known.entries().stream().filter(entry -> !used.contains(entry)).toList();
        unused.forEach(entry -> CONSOLE.println(FAILED + "\tthis known failure matches no test: " + entry.test()));
        tests.removeIf(test -> !Pattern.compile(arguments[1]).matcher(test.name()).find());
        System.exit(runner.runAll(tests) && unused.isEmpty() ? 0 : 1);
    }

    private static List<Test> findTests(String path) throws Exception {
        List<Test> tests = new ArrayList<>();
        try (JarFile jar = new JarFile(path)) {
            for (var entry : Collections.list(jar.entries())) {
                String content = new String(jar.getInputStream(entry).readAllBytes(), StandardCharsets.ISO_8859_1);
                if (!entry.getName().endsWith(".class") || !content.contains("common/test/api/ClusterTe")) continue;
                String name = entry.getName().replace(".class", "").replace('/', '.');
                Class<?> type = Class.forName(name, false, Runner.class.getClassLoader());
                if (Modifier.isAbstract(type.getModifiers())) continue;
                Arrays.stream(type.getDeclaredMethods()).filter(Runner::isClusterTest)
                    .forEach(it -> tests.add(new Test(type, it)));
            }
        }
        tests.sort(Comparator.comparing(Test::name));
        return tests;
    }

    /** Matches the annotations ClusterTest, ClusterTests and ClusterTemplate. */
    private static boolean isClusterTest(Method method) {
        return Arrays.stream(method.getAnnotations()).anyMatch(it -> it.annotationType().getSimpleName().startsWith("ClusterTe"));
    }

    private boolean runAll(List<Test> tests) throws InterruptedException {
        ExecutorService pool = Executors.newFixedThreadPool(JOBS);
        // The tests of the tools capture System.out, so they run one after the other.
        var byTool = tests.stream().collect(
            Collectors.partitioningBy(test -> test.type.getName().startsWith("org.apache.kafka.tools")));
        pool.execute(() -> byTool.get(true).forEach(this::run));
        byTool.get(false).forEach(test -> pool.execute(() -> run(test)));
        pool.shutdown();
        pool.awaitTermination(1, TimeUnit.DAYS);
        // Some of Kafka's tests allow only a second or two, so a failed one gets a second run on an idle machine.
        List<Test> repeated = tests.stream().filter(test -> verdicts.getOrDefault(test, FAILED).equals(FAILED)).toList();
        repeated.forEach(this::run);
        repeated.forEach(test -> CONSOLE.println("repeated\t" + test.name() + "\t" + verdicts.get(test)));
        var counts = verdicts.values().stream().collect(Collectors.groupingBy(it -> it, TreeMap::new, Collectors.counting()));
        CONSOLE.println(tests.size() + " tests: " + counts);
        return !tests.isEmpty() && !counts.containsKey(FAILED);
    }

    private void run(Test test) {
        long start = System.nanoTime();
        Variants variants = new Variants();
        var request = LauncherDiscoveryRequestBuilder.request().selectors(DiscoverySelectors.selectMethod(test.type, test.method))
            .configurationParameter("junit.jupiter.extensions.autodetection.enabled", "true")
            .configurationParameter("junit.jupiter.execution.timeout.mode", "disabled");
        // Without Kafka's filter, the tests that it marks as flaky run too.
        var launcher = LauncherFactory.create(LauncherConfig.builder().enablePostDiscoveryFilterAutoRegistration(false).build());
        launcher.execute(request.build(), variants);
        Thread.interrupted();

        var entry = known.find(test.name());
        var unexplained = variants.failures.stream().filter(it -> entry.isEmpty() || !entry.get().explains(it)).findFirst();
        String problem = unexplained.map(Runner::oneLine).orElse("");
        if (variants.finished == 0 && variants.failures.isEmpty()) problem = "no variant of it ran";
        else if (variants.failures.isEmpty() && entry.isPresent() && !entry.get().mayPass()) problem = "it is listed, but passes";
        String verdict = !problem.isEmpty() ? FAILED : entry.map(KnownFailures.Entry::kind).orElse(PASSED);
        verdicts.put(test, verdict);
        CONSOLE.printf("%s\t%s\t%.1f s\t%.700s%n", verdict, test.name(), (System.nanoTime() - start) / 1e9, problem);
        if (!variants.failures.isEmpty()) writeTraces(test, variants.failures);
    }

    private static void writeTraces(Test test, List<Throwable> failures) {
        try (var traces = new PrintStream(Files.createDirectories(OUT.resolve(test.name())).resolve("trace.txt").toFile())) {
            failures.forEach(failure -> failure.printStackTrace(traces));
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    static String oneLine(Throwable failure) { return failure.toString().replaceAll("\\s+", " "); }

    /** Collects the results of a test's variants, and interrupts one that takes too long. */
    private static final class Variants implements TestExecutionListener {
        final List<Throwable> failures = new ArrayList<>();
        int finished;
        private Future<?> timeout;

        @Override
        public void executionStarted(TestIdentifier id) {
            if (!id.isTest()) return;
            timeout = TIMER.scheduleAtFixedRate(Thread.currentThread()::interrupt, TIMEOUT_SECONDS, 10, TimeUnit.SECONDS);
        }

        @Override
        public void executionFinished(TestIdentifier id, TestExecutionResult result) {
            if (id.isTest()) timeout.cancel(false);
            if (id.isTest() && result.getStatus() != TestExecutionResult.Status.ABORTED) finished++;
            if (result.getStatus() == TestExecutionResult.Status.FAILED) failures.add(result.getThrowable().orElseThrow());
        }
    }
}

package clients;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;

/** The driver's commands for an admin client. */
final class DrivenAdmin implements Driver.Client {
    private final Admin admin;

    DrivenAdmin(Map<String, Object> config) {
        admin = Admin.create(config);
    }

    @Override
    public void execute(String[] words) throws Exception {
        switch (words[0]) {
            case "create" -> admin.createTopics(List.of(new NewTopic(words[1], Optional.of(1), Optional.empty()))).all().get();
            case "describe" -> {
                admin.describeTopics(List.of(words[1])).allTopicNames().get();
                admin.listConsumerGroupOffsets(words[2]).all().get();
            }
            case "delete" -> admin.deleteTopics(List.of(words[1])).all().get();
            case "close" -> admin.close();
            default -> throw new IllegalArgumentException(words[0]);
        }
    }

    @Override
    public void abandon() {
        admin.close(Duration.ZERO);
    }
}
